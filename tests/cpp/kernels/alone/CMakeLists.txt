# The CPU kernels and their tests without the rest of diloco, so that a cross compiler needs no libraries. See tools/check_kernels.sh.
cmake_minimum_required(VERSION 3.25)
project(diloco_kernels_alone LANGUAGES CXX)
cmake_path(SET PROJECT_SOURCE_DIR NORMALIZE ${CMAKE_CURRENT_SOURCE_DIR}/../../../..)
include(${PROJECT_SOURCE_DIR}/cmake/DilocoOptions.cmake)
include(${PROJECT_SOURCE_DIR}/cmake/DilocoLayer.cmake)

diloco_layer(base SOURCES ${PROJECT_SOURCE_DIR}/csrc/diloco/base/types.cpp)
add_subdirectory(${PROJECT_SOURCE_DIR}/csrc/diloco/kernels kernels)

set(gtest /usr/src/googletest/googletest)  # of Debian's libgtest-dev
add_executable(diloco_numeric_tests ${gtest}/src/gtest-all.cc ${gtest}/src/gtest_main.cc)
target_compile_options(diloco_numeric_tests PRIVATE -O1)
target_include_directories(diloco_numeric_tests PRIVATE ${PROJECT_SOURCE_DIR}/tests/cpp ${gtest} ${gtest}/include)
target_link_libraries(diloco_numeric_tests PRIVATE diloco::kernels)
add_subdirectory(.. tests)
