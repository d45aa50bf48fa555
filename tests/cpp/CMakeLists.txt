# Two programs: diloco_core_tests has no torch and ctest knows every test of it; diloco_torch_tests starts slowly
# (it loads libtorch), so it is one ctest entry.
find_package(GTest REQUIRED)
include(GoogleTest)

# tests/cpp/<layer>/CMakeLists.txt adds its files by target_sources().
add_executable(diloco_core_tests)
# What is tested is in the layers, compiled as it is installed; of the tests only the compile time counts.
target_compile_options(diloco_core_tests PRIVATE -Og)
# Every test of these layers reads the same large headers: compiled as one source, in half the time.
set_target_properties(diloco_core_tests PROPERTIES UNITY_BUILD ON UNITY_BUILD_MODE GROUP)
set(one_source base fragment wire merge core storage transport sim lab syncer learner)
target_link_libraries(diloco_core_tests PRIVATE
  diloco_flags GTest::gtest GTest::gtest_main fmt::fmt nlohmann_json::nlohmann_json diloco::zmq diloco::xxhash)
target_include_directories(diloco_core_tests PRIVATE ${CMAKE_CURRENT_SOURCE_DIR})
add_subdirectory(support)
# These layers start no thread, and one thread cannot race: ThreadSanitizer gets only those of their tests that start some.
set(no_threads base kernels fragment codec outer wire merge quorum core sim lab)
# The cores are mostly tested from sim: their inputs are what the virtual cluster makes.
foreach(layer IN ITEMS base kernels fragment codec outer wire merge quorum core storage transport sim lab client watch syncer replay learner)
  target_link_libraries(diloco_core_tests PRIVATE diloco::${layer})
  if(DILOCO_SANITIZE STREQUAL "thread" AND layer IN_LIST no_threads)
    file(GLOB sources ${layer}/*.cpp)
    foreach(source IN LISTS sources)
      file(STRINGS ${source} threads REGEX "^#include <(thread|future)>")
      if(threads)
        target_sources(diloco_core_tests PRIVATE ${source})
      endif()
    endforeach()
    continue()
  endif()
  add_subdirectory(${layer})
  if(layer IN_LIST one_source)
    get_target_property(sources diloco_core_tests SOURCES)
    list(FILTER sources INCLUDE REGEX "/${layer}/[^/]*$")
    set_source_files_properties(${sources} PROPERTIES UNITY_GROUP ${layer})
  endif()
endforeach()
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

if(DILOCO_BUILD_PYTHON)
  add_executable(diloco_torch_tests)
  target_link_libraries(diloco_torch_tests PRIVATE diloco_flags diloco::torch GTest::gtest GTest::gtest_main)
  target_include_directories(diloco_torch_tests PRIVATE ${CMAKE_CURRENT_SOURCE_DIR})
  target_compile_options(diloco_torch_tests PRIVATE -Og)
  set_target_properties(diloco_torch_tests PROPERTIES UNITY_BUILD ON)
  add_subdirectory(torch)
  add_subdirectory(mock_device)
  add_test(NAME diloco_torch_tests COMMAND diloco_torch_tests)
  set_tests_properties(diloco_torch_tests PROPERTIES TIMEOUT 300 FAIL_REGULAR_EXPRESSION "Running 0 tests")
endif()
