# The system libraries of the torch-free layers. find_path and find_library rather than pkg-config: a second
# configure must give the same command lines, or everything is rebuilt (imported pkg-config targets do not).
include(CheckCXXSourceCompiles)
find_package(Threads REQUIRED)
find_package(fmt QUIET)
find_package(nlohmann_json QUIET)
find_package(CLI11 QUIET)
find_path(ZMQ_INCLUDE_DIR zmq.h)
find_library(ZMQ_LIBRARY zmq)
find_path(XXHASH_INCLUDE_DIR xxhash.h)
find_library(XXHASH_LIBRARY xxhash)
find_path(ZSTD_INCLUDE_DIR zstd.h)
find_library(ZSTD_LIBRARY zstd)
find_path(EVENT_INCLUDE_DIR event2/http.h)
find_library(EVENT_CORE_LIBRARY event_core)
find_library(EVENT_EXTRA_LIBRARY event_extra)

# diloco_need(<library> <Debian package> <Red Hat package> <conda-forge package> <variable that must be true> ...)
function(diloco_need library apt dnf conda)
  foreach(variable IN LISTS ARGN)
    if(NOT ${variable})
      set(missing ${missing} ${library} PARENT_SCOPE)
      set(missing_apt "${missing_apt} ${apt}" PARENT_SCOPE)
      set(missing_dnf "${missing_dnf} ${dnf}" PARENT_SCOPE)
      set(missing_conda "${missing_conda} ${conda}" PARENT_SCOPE)
    endif()
  endforeach()
endfunction()
diloco_need(fmt libfmt-dev fmt-devel fmt fmt_FOUND)
diloco_need(nlohmann-json nlohmann-json3-dev json-devel nlohmann_json nlohmann_json_FOUND)
diloco_need(CLI11 libcli11-dev cli11-devel cli11 CLI11_FOUND)
diloco_need(ZeroMQ libzmq3-dev zeromq-devel zeromq ZMQ_INCLUDE_DIR ZMQ_LIBRARY)
diloco_need(xxHash libxxhash-dev xxhash-devel xxhash XXHASH_INCLUDE_DIR XXHASH_LIBRARY)
diloco_need(zstd libzstd-dev libzstd-devel zstd ZSTD_INCLUDE_DIR ZSTD_LIBRARY)
diloco_need(libevent libevent-dev libevent-devel libevent EVENT_INCLUDE_DIR EVENT_CORE_LIBRARY EVENT_EXTRA_LIBRARY)
if(missing)
  list(JOIN missing ", " missing)
  message(FATAL_ERROR "diloco needs libraries that were not found: ${missing}. Install them with one of these lines:\n"
                      "  apt-get install${missing_apt}\n"
                      "  dnf install epel-release && dnf install --enablerepo=crb${missing_dnf}\n"
                      "  conda install -c conda-forge${missing_conda}\n"
                      "Without root, environment.yml makes a conda environment with the compiler and all libraries.")
endif()

add_library(diloco_zmq INTERFACE)
target_include_directories(diloco_zmq SYSTEM INTERFACE ${ZMQ_INCLUDE_DIR})
target_link_libraries(diloco_zmq INTERFACE ${ZMQ_LIBRARY})
add_library(diloco::zmq ALIAS diloco_zmq)

add_library(diloco_zstd INTERFACE)
target_include_directories(diloco_zstd SYSTEM INTERFACE ${ZSTD_INCLUDE_DIR})
target_link_libraries(diloco_zstd INTERFACE ${ZSTD_LIBRARY})
add_library(diloco::zstd ALIAS diloco_zstd)

add_library(diloco_xxhash INTERFACE)
target_include_directories(diloco_xxhash SYSTEM INTERFACE ${XXHASH_INCLUDE_DIR})
target_link_libraries(diloco_xxhash INTERFACE ${XXHASH_LIBRARY})
# Its variants for wider vectors, five times as fast: Debian's build has them, not every build has.
set(CMAKE_REQUIRED_LIBRARIES ${XXHASH_LIBRARY})
check_cxx_source_compiles("#include <cstddef>
extern \"C\" unsigned long long XXH3_64bits_dispatch(const void*, std::size_t);
extern \"C\" int XXH3_64bits_update_dispatch(void*, const void*, std::size_t);
int main() { return XXH3_64bits_dispatch(nullptr, 0) == 0 && XXH3_64bits_update_dispatch(nullptr, nullptr, 0) == 0; }"
                          DILOCO_XXHASH_DISPATCH)
unset(CMAKE_REQUIRED_LIBRARIES)
if(DILOCO_XXHASH_DISPATCH)
  target_compile_definitions(diloco_xxhash INTERFACE DILOCO_XXHASH_DISPATCH)
endif()
add_library(diloco::xxhash ALIAS diloco_xxhash)

# The HTTP server and client of libevent, which need no library but libc.
add_library(diloco_event INTERFACE)
target_include_directories(diloco_event SYSTEM INTERFACE ${EVENT_INCLUDE_DIR})
target_link_libraries(diloco_event INTERFACE ${EVENT_EXTRA_LIBRARY} ${EVENT_CORE_LIBRARY})
add_library(diloco::event ALIAS diloco_event)
