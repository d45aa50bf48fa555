diloco_layer(codec SOURCES codec.cpp parts.cpp DEPENDS base kernels fragment)
