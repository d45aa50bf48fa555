diloco_layer(codec SOURCES codec.cpp exponents.cpp parts.cpp DEPENDS base kernels fragment)
