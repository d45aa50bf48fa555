target_sources(diloco_core_tests PRIVATE
  anchor_test.cpp
  arrival_test.cpp
  bf16_merge_test.cpp
  catch_up_test.cpp
  changes_test.cpp
  ctl_test.cpp
  downlink_changes_test.cpp
  drawn_test.cpp
  end_test.cpp
  far_site_test.cpp
  faults_test.cpp
  feedback_test.cpp
  first_weights_test.cpp
  mistakes_test.cpp
  fetch_test.cpp
  held_weights_test.cpp
  growth_random_test.cpp
  hostile_test.cpp growth_hostile_test.cpp
  inner_scale_test.cpp
  joins_test.cpp
  late_reactions_test.cpp
  lives_test.cpp
  quorum_cases_test.cpp
  relay_test.cpp
  resume_test.cpp
  saved_run_test.cpp
  shards_faults_test.cpp
  shards_refusal_test.cpp
  shards_steady_test.cpp
  shards_test.cpp
  silent_connection_test.cpp
  simulate_test.cpp
  slow_links_test.cpp
  snapshot_test.cpp
  steady_test.cpp
  timeouts_test.cpp)
set_source_files_properties(simulate_test.cpp TARGET_DIRECTORY diloco_core_tests PROPERTIES
  COMPILE_DEFINITIONS DILOCO_SCENARIOS="${CMAKE_CURRENT_SOURCE_DIR}/scenarios")
target_sources(diloco_core_tests PRIVATE ../support/cluster_access.cpp)
