set(kernel_sources cpu/bf16.cpp cpu/quantise.cpp cpu/fragment_diff.cpp cpu/adopt.cpp cpu/merge.cpp
  cpu/matmul.cpp cpu/torch_tiles.cpp cpu/inverse.cpp cpu/merge_step.cpp cpu/norm.cpp cpu/stream.cpp cpu/int4_blocks.cpp)

diloco_layer(kernels SOURCES ${kernel_sources} cpu/torch_product.cpp cuda/passes.cpp DEPENDS base LIBS ${CMAKE_DL_LIBS})
if(TORCH_ROOT)
  set_source_files_properties(cpu/torch_product.cpp PROPERTIES COMPILE_DEFINITIONS DILOCO_TORCH_ROOT="${TORCH_ROOT}")
endif()

# -O3 whatever the build type: g++ 12 does not vectorise at -O2. Contraction to FMA would make the clones disagree.
# Vectors wider than a machine has are warned of where functions take them; these are all inlined.
set_source_files_properties(${kernel_sources} PROPERTIES COMPILE_OPTIONS "-O3;-ffp-contract=off;-Wno-psabi")
set_source_files_properties(cpu/norm.cpp PROPERTIES COMPILE_OPTIONS "-O3;-ffp-contract=fast;-Wno-psabi")  # why: see there
# g++ would make a memcpy of the loops that load and store a tile, and so take its registers through the stack.
set_property(SOURCE cpu/matmul.cpp APPEND PROPERTY COMPILE_OPTIONS $<$<CXX_COMPILER_ID:GNU>:-fno-tree-loop-distribute-patterns>)

# The same bodies for the device. No contraction here either, and no approximate square root or division: the CPU's bits.
if(DILOCO_USE_CUDA)
  add_library(diloco_cuda STATIC cuda/fragment_diff.cu cuda/adopt.cu cuda/convert.cu cuda/quantise.cu cuda/merge.cu cuda/outer_step.cu
    cuda/runtime.cu)
  add_library(diloco::cuda ALIAS diloco_cuda)
  target_compile_options(diloco_cuda PRIVATE -O3 -fmad=false --expt-relaxed-constexpr)
  target_link_libraries(diloco_cuda PUBLIC diloco::kernels)
endif()
