# torch as imported targets. Not find_package(Torch): that one refuses a CUDA wheel on a machine without the
# toolkit even for a CPU-only build, and adds flags nobody here needs.
find_package(Python3 3.10 REQUIRED COMPONENTS Interpreter OPTIONAL_COMPONENTS Development.Module)
if(NOT Python3_Development.Module_FOUND)
  set(python python${Python3_VERSION_MAJOR}.${Python3_VERSION_MINOR})
  message(FATAL_ERROR "diloco needs the headers of ${Python3_EXECUTABLE}. Install them with one of these lines:\n"
                      "  apt-get install ${python}-dev\n  dnf install ${python}-devel")
endif()
execute_process(
  COMMAND ${Python3_EXECUTABLE} -c "import torch; print(torch.__path__[0], torch.__version__, torch.version.cuda or 'NO', sep=';')"
  OUTPUT_VARIABLE torch_found OUTPUT_STRIP_TRAILING_WHITESPACE ERROR_QUIET RESULT_VARIABLE torch_result)
if(NOT torch_result EQUAL 0)
  message(FATAL_ERROR "${Python3_EXECUTABLE} cannot import torch; install torch 2.9 or newer there, or configure "
                      "with -DDILOCO_BUILD_PYTHON=OFF.")
endif()
list(GET torch_found 0 TORCH_ROOT)
list(GET torch_found 1 torch_version)
list(GET torch_found 2 TORCH_CUDA_VERSION)
if(torch_version VERSION_LESS 2.9)
  message(FATAL_ERROR "${Python3_EXECUTABLE} has torch ${torch_version}; 2.9 or newer is needed.")
endif()
message(STATUS "torch ${torch_version} in ${TORCH_ROOT}")

# conda keeps the headers in its environment's include/, beside the lib/ to which torch's libraries are links.
set(torch_prefix ${TORCH_ROOT})
if(NOT EXISTS ${torch_prefix}/include/ATen)
  file(REAL_PATH ${TORCH_ROOT}/lib/libtorch_cpu.so torch_library)
  cmake_path(GET torch_library PARENT_PATH torch_prefix)
  cmake_path(GET torch_prefix PARENT_PATH torch_prefix)
endif()
if(NOT EXISTS ${torch_prefix}/include/ATen)
  message(FATAL_ERROR "The torch in ${TORCH_ROOT} has no C++ headers; install one with `pip install torch`.")
endif()

# The headers are reached through a link in the build directory, so that ccache finds its entries for the same torch in any
# environment. The link's name has the version, so that another version is compiled again.
string(MAKE_C_IDENTIFIER "v${torch_version}" torch_folder)
set(torch_link ${PROJECT_BINARY_DIR}/${torch_folder}/torch)
file(MAKE_DIRECTORY ${PROJECT_BINARY_DIR}/${torch_folder})
file(CREATE_LINK ${torch_prefix} ${torch_link} SYMBOLIC RESULT link_result)
if(NOT link_result EQUAL 0)
  set(torch_link ${torch_prefix})
endif()

# The include directory comes first on the command line, so torch's own copy of pybind11 is the one found: another
# pybind11 compiles too, and then refuses a ProcessGroup argument at call time.
add_library(torch_headers INTERFACE IMPORTED)
target_include_directories(torch_headers SYSTEM INTERFACE ${torch_link}/include ${torch_link}/include/torch/csrc/api/include)

add_library(torch INTERFACE IMPORTED)
target_link_libraries(torch INTERFACE torch_headers ${TORCH_ROOT}/lib/libtorch_cpu.so ${TORCH_ROOT}/lib/libc10.so)

add_library(torch_python INTERFACE IMPORTED)
target_link_libraries(torch_python INTERFACE torch ${TORCH_ROOT}/lib/libtorch_python.so)
