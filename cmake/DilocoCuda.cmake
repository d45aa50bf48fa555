# Decides whether the CUDA kernels are built, and for which GPUs. They are never left out silently.
include(DilocoCudaChoice)
if(NOT DILOCO_USE_CUDA)
  return()
endif()
# Part of the module, not of the machine: NCCL does the same. It and torch's own copy share the device's primary context.
set(CMAKE_CUDA_RUNTIME_LIBRARY Static)
# The nvcc from pip looks for its libraries in lib64, and has them in lib.
cmake_path(SET cuda_root NORMALIZE "${CMAKE_CUDA_COMPILER}/../..")
if(EXISTS ${cuda_root}lib/libcudart_static.a AND NOT EXISTS ${cuda_root}lib64)
  set(ENV{LIBRARY_PATH} "${cuda_root}lib:$ENV{LIBRARY_PATH}")  # for CMake's test of the compiler
  link_directories(${cuda_root}lib)
endif()
enable_language(CUDA)
list(JOIN CMAKE_CUDA_ARCHITECTURES ", " architectures)
set(DILOCO_CUDA_SUMMARY "with CUDA kernels for the architectures ${architectures}, by ${CMAKE_CUDA_COMPILER}.")
if(CMAKE_VERSION VERSION_LESS 3.26)  # which does not know C++20 for CUDA
  set(CMAKE_CUDA20_STANDARD_COMPILE_OPTION "-std=c++20")
  set(CMAKE_CUDA20_EXTENSION_COMPILE_OPTION "-std=c++20")
endif()
set(CMAKE_CUDA_STANDARD 20)
set(CMAKE_CUDA_STANDARD_REQUIRED ON)
set(CMAKE_CUDA_EXTENSIONS OFF)
set(CMAKE_CUDA_VISIBILITY_PRESET hidden)
if(DILOCO_CCACHE AND NOT CMAKE_CUDA_COMPILER_LAUNCHER)
  set(CMAKE_CUDA_COMPILER_LAUNCHER ${CMAKE_CXX_COMPILER_LAUNCHER})
endif()
