target_sources(diloco_core_tests PRIVATE replay_test.cpp)

# The replay once more per instruction set. Which clone of a kernel runs is settled when a program is loaded, by the CPU it finds,
# and cannot be chosen: so each program has the files with clones compiled for one set, in place of the library's.
# Only the Python tests run them, and those use no sanitizer build.
if(CMAKE_SYSTEM_PROCESSOR MATCHES "x86_64|AMD64" AND NOT DILOCO_SANITIZE)
  set(layers ${PROJECT_SOURCE_DIR}/csrc/diloco)
  set(cloned ${layers}/outer/outer.cpp)
  foreach(name IN ITEMS adopt bf16 fragment_diff inverse matmul merge merge_step norm quantise stream)
    list(APPEND cloned ${layers}/kernels/cpu/${name}.cpp)
  endforeach()
  set_source_files_properties(${cloned} PROPERTIES COMPILE_OPTIONS "-O3;-ffp-contract=off;-Wno-psabi")
  set_source_files_properties(${layers}/kernels/cpu/norm.cpp PROPERTIES COMPILE_OPTIONS "-O3;-ffp-contract=fast;-Wno-psabi")
  foreach(set IN ITEMS x86-64 x86-64-v3 x86-64-v4)
    add_executable(diloco-replay-${set} replay_program.cpp ${cloned})
    target_compile_definitions(diloco-replay-${set} PRIVATE DILOCO_NO_CLONES)
    target_compile_options(diloco-replay-${set} PRIVATE -march=${set})
    target_link_libraries(diloco-replay-${set} PRIVATE diloco::replay diloco_flags)
  endforeach()
endif()
