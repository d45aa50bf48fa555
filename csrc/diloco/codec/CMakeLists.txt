diloco_layer(codec SOURCES codec.cpp entropy.cpp exponents.cpp parts.cpp retired.cpp DEPENDS base kernels fragment LIBS diloco::zstd)
set_source_files_properties(retired.cpp PROPERTIES COMPILE_OPTIONS -ffp-contract=off)  # as the kernels that it stands in for
