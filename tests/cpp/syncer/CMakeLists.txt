target_sources(diloco_core_tests PRIVATE workers_test.cpp event_log_test.cpp offload_test.cpp report_test.cpp core_clock_test.cpp program_test.cpp
  syncer_test.cpp capture_test.cpp big_merge_test.cpp greedy_peer_test.cpp hosting_test.cpp lost_device_test.cpp)
target_link_libraries(diloco_core_tests PRIVATE nlohmann_json::nlohmann_json)
set_source_files_properties(program_test.cpp TARGET_DIRECTORY diloco_core_tests PROPERTIES
  COMPILE_DEFINITIONS DILOCO_SYNCER_PROGRAM="$<TARGET_FILE:diloco-syncer>")
add_dependencies(diloco_core_tests diloco-syncer)
