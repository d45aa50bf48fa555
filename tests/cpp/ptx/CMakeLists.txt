# `cmake --build DIR --target diloco_check_ptx` runs the tests of the CUDA kernels on the PTX that nvcc makes of them.
add_executable(diloco_ptx_tests EXCLUDE_FROM_ALL machine.cpp instructions.cpp parser.cpp runtime.cpp main.cpp
  interpreter_test.cpp learner_kernels_test.cpp ../kernels/cuda_bodies_test.cpp ../merge/cuda_merge_test.cpp)
target_include_directories(diloco_ptx_tests PRIVATE ..)
target_compile_definitions(diloco_ptx_tests PRIVATE DILOCO_TEST_PTX)
target_compile_options(diloco_ptx_tests PRIVATE -O1 -ffp-contract=off)
target_link_libraries(diloco_ptx_tests PRIVATE diloco_flags diloco::cuda diloco::merge GTest::gtest fmt::fmt)
# runtime.cpp takes the place of CUDA's runtime, and machine.cpp asks AddressSanitizer for the bounds of global memory.
set_target_properties(diloco_ptx_tests PROPERTIES CUDA_RUNTIME_LIBRARY None UNITY_BUILD ON UNITY_BUILD_MODE GROUP)
target_link_options(diloco_ptx_tests PRIVATE -fsanitize=address)
set_source_files_properties(runtime.cpp main.cpp interpreter_test.cpp learner_kernels_test.cpp ../kernels/cuda_bodies_test.cpp
  PROPERTIES UNITY_GROUP tests)

get_target_property(folder diloco_cuda SOURCE_DIR)
get_target_property(sources diloco_cuda SOURCES)
list(TRANSFORM sources PREPEND ${folder}/)
# nvcc 13.0 makes the same PTX for 8.0 as for 9.0. For 10.0 it has another optimiser.
foreach(architecture IN ITEMS 90 100)
  set(ptx diloco_ptx_${architecture})
  add_library(${ptx} OBJECT EXCLUDE_FROM_ALL ${sources})
  set_target_properties(${ptx} PROPERTIES CUDA_PTX_COMPILATION ON CUDA_ARCHITECTURES ${architecture}-virtual)
  target_compile_options(${ptx} PRIVATE $<TARGET_PROPERTY:diloco_cuda,COMPILE_OPTIONS>)
  target_include_directories(${ptx} PRIVATE ${PROJECT_SOURCE_DIR}/csrc)
  list(APPEND modules ${ptx})
  list(APPEND commands COMMAND diloco_ptx_tests --gtest_brief=1 $<TARGET_OBJECTS:${ptx}>)
endforeach()
add_custom_target(diloco_check_ptx ${commands} COMMENT "Running the PTX" COMMAND_EXPAND_LISTS VERBATIM)
add_dependencies(diloco_check_ptx ${modules})
