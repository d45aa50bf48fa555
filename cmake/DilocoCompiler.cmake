# Enables C++, or says how to get a compiler that can build diloco.
string(CONCAT remedy "Install one with one of these lines, and name it in CXX if it is not `c++`:\n"
  "  apt-get install g++\n  dnf install gcc-c++\n"
  "If that is too old, or without root, environment.yml makes a conda environment with the compiler and all libraries.")
find_program(usual_compiler NAMES c++ g++ clang++ NO_CACHE)
if(NOT CMAKE_CXX_COMPILER AND "$ENV{CXX}" STREQUAL "" AND NOT usual_compiler)
  message(FATAL_ERROR "diloco needs g++ 11 or newer, and found no C++ compiler. ${remedy}")
endif()
enable_language(CXX)
if(CMAKE_CXX_COMPILER_ID STREQUAL "GNU" AND CMAKE_CXX_COMPILER_VERSION VERSION_LESS 11)
  set(found "${CMAKE_CXX_COMPILER} is g++ ${CMAKE_CXX_COMPILER_VERSION}")
  # CMake would keep this compiler for the next attempt, whatever CXX says then.
  unset(CMAKE_CXX_COMPILER CACHE)
  file(REMOVE_RECURSE ${CMAKE_PLATFORM_INFO_DIR})
  message(FATAL_ERROR "diloco needs g++ 11 or newer, and ${found}. ${remedy}")
endif()
