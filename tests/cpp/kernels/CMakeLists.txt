target_sources(diloco_numeric_tests PRIVATE
  bf16_test.cpp
  quantise_test.cpp
  int4_blocks_test.cpp
  fragment_diff_test.cpp
  adopt_test.cpp
  merge_kernels_test.cpp
  matmul_test.cpp
  inverse_test.cpp
  clones_test.cpp
  cuda_bodies_test.cpp
  cuda_threads_test.cpp)
# These use names that the others have too.
set_source_files_properties(merge_kernels_test.cpp cuda_bodies_test.cpp cuda_threads_test.cpp TARGET_DIRECTORY diloco_numeric_tests
  PROPERTIES UNITY_GROUP other_kernels)

# The kernels once more per instruction set, in namespaces of their own, to compare their bits.
if(CMAKE_SYSTEM_PROCESSOR MATCHES "x86_64|AMD64")
  set(clone_sources clone_baseline.cpp clone_v3.cpp clone_v4.cpp)
  target_sources(diloco_numeric_tests PRIVATE ${clone_sources})
  set_source_files_properties(clones_test.cpp TARGET_DIRECTORY diloco_numeric_tests
    PROPERTIES COMPILE_DEFINITIONS DILOCO_TEST_CLONES)
  set(flags "-ffp-contract=off;-Wno-psabi")
  set_source_files_properties(clone_baseline.cpp TARGET_DIRECTORY diloco_numeric_tests
    PROPERTIES COMPILE_OPTIONS "${flags};-O1")
  set_source_files_properties(clone_v3.cpp TARGET_DIRECTORY diloco_numeric_tests
    PROPERTIES COMPILE_OPTIONS "${flags};-O3;-march=x86-64-v3")
  set_source_files_properties(clone_v4.cpp TARGET_DIRECTORY diloco_numeric_tests
    PROPERTIES COMPILE_OPTIONS "${flags};-O3;-march=x86-64-v4;-mprefer-vector-width=512")
endif()
