# Two programs: diloco_core_tests has no torch and ctest knows every test of it; diloco_torch_tests starts slowly
# (it loads libtorch), so it is one ctest entry.
find_package(GTest REQUIRED)
include(GoogleTest)

# tests/cpp/<layer>/CMakeLists.txt adds its files by target_sources(). What is tested is in the layers, so of most tests only
# the compile time counts. The numeric ones compute large references themselves, and are optimised.
add_executable(diloco_core_tests)
add_library(diloco_numeric_tests OBJECT EXCLUDE_FROM_ALL)
target_compile_options(diloco_core_tests PRIVATE -Og ${DILOCO_RARELY_RUN})
target_compile_options(diloco_numeric_tests PRIVATE -O1)
target_link_libraries(diloco_core_tests PRIVATE diloco_numeric_tests GTest::gtest_main)
target_link_libraries(diloco_numeric_tests PUBLIC
  diloco_flags diloco::merge GTest::gtest fmt::fmt nlohmann_json::nlohmann_json diloco::zmq diloco::xxhash)
target_include_directories(diloco_numeric_tests PUBLIC ${CMAKE_CURRENT_SOURCE_DIR})
# The tests use the same large headers and templates, so those of several folders are compiled as one source. The groups keep apart
# what has the same names in anonymous namespaces.
set_target_properties(diloco_core_tests diloco_numeric_tests PROPERTIES UNITY_BUILD ON UNITY_BUILD_MODE GROUP)
function(diloco_test_group first)
  foreach(folder IN LISTS ARGV)
    file(GLOB sources ${folder}/*.cpp)
    set_source_files_properties(${sources} PROPERTIES UNITY_GROUP ${first})
  endforeach()
endfunction()
diloco_test_group(kernels)
diloco_test_group(merge codec)
diloco_test_group(learner client support watch wire)
diloco_test_group(syncer base core rule quorum replay storage transport)
diloco_test_group(sim fragment lab)
add_subdirectory(support)
# These layers start no thread, and one thread cannot race: ThreadSanitizer gets only those of their tests that start some.
set(no_threads base kernels fragment codec outer wire merge rule quorum core sim lab)
# The cores are mostly tested from sim: their inputs are what the virtual cluster makes.
set(layers base kernels fragment codec outer wire merge rule quorum core transport learner sim storage lab client watch syncer replay)
if(DILOCO_SANITIZE STREQUAL "thread")
  list(REMOVE_ITEM layers sim lab)
endif()
foreach(layer IN LISTS layers)
  if(DILOCO_SANITIZE STREQUAL "thread" AND layer IN_LIST no_threads)
    file(GLOB sources ${layer}/*.cpp)
    foreach(source IN LISTS sources)
      file(STRINGS ${source} threads REGEX "^#include <(thread|future)>")
      if(threads)
        target_sources(diloco_numeric_tests PRIVATE ${source})
      endif()
    endforeach()
  else()
    add_subdirectory(${layer})
  endif()
endforeach()
diloco_link_first(diloco_core_tests ${layers})
if(DILOCO_SANITIZE STREQUAL "thread")
  target_sources(diloco_core_tests PRIVATE transport/sodium_frame.cpp)
endif()
if(DILOCO_SANITIZE STREQUAL "address")
  include(AddressSanitizerTests.cmake)
  diloco_address_sanitizer_tests(diloco_core_tests ${no_threads})
elseif(DILOCO_SANITIZE STREQUAL "thread")  # Two long tests start no thread, although their file does.
  gtest_discover_tests(diloco_core_tests TEST_FILTER "-RunMerge.WayToMemory*:RunMerge.AnImageThatWouldBeThetaAgain*"
    PROPERTIES TIMEOUT 300 DISCOVERY_TIMEOUT 30)
else()
  gtest_discover_tests(diloco_core_tests PROPERTIES TIMEOUT 300 DISCOVERY_TIMEOUT 30)
endif()

if(DILOCO_USE_CUDA AND NOT DILOCO_SANITIZE)
  add_subdirectory(ptx)
endif()

if(DILOCO_BUILD_PYTHON)
  add_executable(diloco_torch_tests)
  target_link_libraries(diloco_torch_tests PRIVATE diloco_flags diloco::torch GTest::gtest GTest::gtest_main)
  target_include_directories(diloco_torch_tests PRIVATE ${CMAKE_CURRENT_SOURCE_DIR})
  target_compile_options(diloco_torch_tests PRIVATE -Og ${DILOCO_RARELY_RUN})
  set_target_properties(diloco_torch_tests PROPERTIES UNITY_BUILD ON)
  add_subdirectory(torch)
  add_subdirectory(mock_device)
  add_test(NAME diloco_torch_tests COMMAND diloco_torch_tests)
  set_tests_properties(diloco_torch_tests PROPERTIES TIMEOUT 300 FAIL_REGULAR_EXPRESSION "Running 0 tests")

  # What `make test` needs. Only the other tests use the mock device, the replay programs and diloco-simulate.
  add_custom_target(diloco_quick_tests DEPENDS diloco_core_tests diloco_torch_tests)
endif()
