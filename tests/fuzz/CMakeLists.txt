# libFuzzer programs for everything that reads bytes from outside. tools/fuzz.sh builds and runs them.
add_library(fuzzed INTERFACE)
target_include_directories(fuzzed INTERFACE ${PROJECT_SOURCE_DIR}/tests/cpp)
target_link_libraries(fuzzed INTERFACE diloco::replay diloco_flags fmt::fmt nlohmann_json::nlohmann_json diloco::xxhash)

add_custom_target(fuzzers)
foreach(name frame message reassembly manifest fragment_file replay settings)
  add_executable(fuzz_${name} fuzz_${name}.cpp)
  target_link_libraries(fuzz_${name} PRIVATE fuzzed)
  target_link_options(fuzz_${name} PRIVATE -fsanitize=fuzzer)
  add_dependencies(fuzzers fuzz_${name})
endforeach()
