# Finds the nvcc programs of this machine, and tells whether one of them can build the kernels. It reads TORCH_CUDA_VERSION and TORCH_ROOT.

set(DILOCO_GET_NVCC "Set CUDA_HOME to such a toolkit")
if(TORCH_CUDA_VERSION VERSION_GREATER_EQUAL 13)  # The pip packages of CUDA 12 have no nvcc.
  set(DILOCO_GET_NVCC "Run `pip install 'cuda-toolkit[nvcc,crt,nvvm,cccl]'`")
endif()

# Sets `candidates` to the nvcc that the user has named, or else to all that it finds, in the order in which to try them.
function(diloco_nvcc_candidates)
  if(CMAKE_CUDA_COMPILER)
    set(candidates ${CMAKE_CUDA_COMPILER})
  elseif(EXISTS "$ENV{CUDACXX}")
    set(candidates $ENV{CUDACXX})
  else()
    find_program(first nvcc HINTS ENV CUDA_HOME ENV CUDA_PATH PATH_SUFFIXES bin NO_CMAKE_SYSTEM_PATH NO_CACHE)
    cmake_path(SET packages NORMALIZE "${TORCH_ROOT}/../nvidia")
    file(GLOB from_pip ${packages}/cu*/bin/nvcc)
    set(candidates ${first} ${from_pip})
    cmake_path(CONVERT "$ENV{CUDA_PATH}:$ENV{PATH}:/usr/local/cuda" TO_CMAKE_PATH_LIST folders)
    foreach(folder IN LISTS folders)
      unset(further)
      find_program(further nvcc PATHS ${folder} PATH_SUFFIXES bin NO_DEFAULT_PATH NO_CACHE)
      list(APPEND candidates ${further})
    endforeach()
    list(FILTER candidates EXCLUDE REGEX "-NOTFOUND$")
    list(REMOVE_DUPLICATES candidates)
  endif()
  return(PROPAGATE candidates)
endfunction()

# Sets `obstacle` to the version that the kernels need and this nvcc has not, or to "".
function(diloco_examine_nvcc_version nvcc)
  execute_process(COMMAND ${nvcc} --version OUTPUT_VARIABLE said ERROR_QUIET)
  string(REGEX MATCH "release (([0-9]+)\\.[0-9]+)" said "${said}")
  set(obstacle "")
  if(NOT said OR CMAKE_MATCH_1 VERSION_LESS 12.8)
    set(obstacle "nvcc 12.8 or newer, and ${nvcc} is of '${said}'")
  elseif(TORCH_CUDA_VERSION AND NOT TORCH_CUDA_VERSION MATCHES "^${CMAKE_MATCH_2}\\.")
    set(obstacle "an nvcc of the same major version as torch's CUDA ${TORCH_CUDA_VERSION}, and ${nvcc} is of ${said}")
  endif()
  return(PROPAGATE obstacle)
endfunction()

# Sets `flags` to those options of the real build that decide whether this nvcc works.
function(diloco_nvcc_flags nvcc architectures)
  if(DEFINED CMAKE_CUDA_FLAGS)
    separate_arguments(flags UNIX_COMMAND "${CMAKE_CUDA_FLAGS}")
  else()
    separate_arguments(flags UNIX_COMMAND "$ENV{CUDAFLAGS}")
  endif()
  if(NOT "$ENV{CUDAHOSTCXX}" STREQUAL "")
    list(APPEND flags -ccbin $ENV{CUDAHOSTCXX})
  elseif(CMAKE_CUDA_HOST_COMPILER)
    list(APPEND flags -ccbin ${CMAKE_CUDA_HOST_COMPILER})
  endif()
  foreach(architecture IN LISTS architectures)
    if(architecture MATCHES "^[0-9]+[af]?")
      list(APPEND flags -gencode=arch=compute_${CMAKE_MATCH_0},code=sm_${CMAKE_MATCH_0})
    elseif(architecture)
      list(APPEND flags -arch=${architecture})  # It is `native`, `all` or `all-major`.
    endif()
  endforeach()
  cmake_path(SET libraries NORMALIZE "${nvcc}/../../lib")  # The nvcc from pip does not look there by itself.
  list(APPEND flags -std=c++20 -L${libraries})
  return(PROPAGATE flags)
endfunction()

# Compiles and links a small program. Sets `obstacle` to "" if that works, and otherwise to the first error, with a `remedy`.
# CMake's own test of a compiler cannot do this, because its failure ends the configuration.
function(diloco_try_nvcc nvcc architectures)
  set(folder ${CMAKE_BINARY_DIR}/nvcc_trial)
  file(WRITE ${folder}/trial.cu [[
#include <cmath>
#include <string>
__global__ void root(float* value) { *value = std::sqrt(*value); }
int main() { return std::string(cudaGetErrorString(cudaSuccess)).empty(); }
]])
  diloco_nvcc_flags(${nvcc} "${architectures}")
  execute_process(COMMAND ${CMAKE_COMMAND} -E env LC_ALL=C ${nvcc} ${flags} trial.cu -o trial
    WORKING_DIRECTORY ${folder} RESULT_VARIABLE status OUTPUT_VARIABLE said ERROR_VARIABLE said)
  set(obstacle "")
  if(status EQUAL 0)
    return(PROPAGATE obstacle)
  endif()

  string(MAKE_C_IDENTIFIER ${nvcc} name)
  file(WRITE ${folder}/${name}.log "${said}")
  if(said MATCHES "cannot find -l[^\n:]*")  # The linker's last line, which has the word `error`, says less.
    set(error "${CMAKE_MATCH_0}")
  elseif(said MATCHES "(error|fatal) *: *([^\n]*)")
    set(error "${CMAKE_MATCH_2}")
  elseif(said MATCHES "[^\n]+")
    set(error "${CMAKE_MATCH_0}")
  else()
    set(error "status ${status}")
  endif()
  string(SUBSTRING "${error}" 0 160 error)
  set(obstacle "an nvcc that works on this system, and ${nvcc} fails on a small file with '${error}' (see ${folder}/${name}.log)")

  # glibc 2.41 and 2.42 have added functions that older toolkits declare in another way.
  if(said MATCHES "exception specification[^\n]*(rsqrt|sinpi|cospi)")
    set(newer "`pip install 'nvidia-cuda-nvcc==13.2.*' 'nvidia-cuda-crt==13.2.*' 'nvidia-nvvm==13.2.*' 'nvidia-cuda-cccl==13.2.*'`")
    if(TORCH_CUDA_VERSION MATCHES "^12\\.")
      set(remedy "This glibc needs nvcc 13.2. Install a torch for CUDA 13 and then run ${newer}")
    elseif(CMAKE_CUDA_COMPILER OR EXISTS "$ENV{CUDACXX}" OR NOT TORCH_ROOT)
      set(remedy "This glibc needs nvcc 13.2. Name one of that version in place of this one")
    else()
      set(remedy "This glibc needs nvcc 13.2. Run ${newer}")
    endif()
  elseif(said MATCHES "unsupported (GNU|clang) version")
    set(remedy "Set CUDAHOSTCXX to a g++ that this nvcc supports")
  elseif(said MATCHES "Unsupported gpu architecture")
    set(remedy "Set TORCH_CUDA_ARCH_LIST to compute capabilities that this nvcc knows, such as 9.0")
  else()
    set(remedy "${DILOCO_GET_NVCC}")
  endif()
  return(PROPAGATE obstacle remedy)
endfunction()
