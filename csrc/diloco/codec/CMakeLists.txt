diloco_layer(codec SOURCES codec.cpp entropy.cpp exponents.cpp parts.cpp DEPENDS base kernels fragment LIBS diloco::zstd)
