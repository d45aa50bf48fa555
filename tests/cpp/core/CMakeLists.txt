target_sources(diloco_core_tests PRIVATE
  changes_test.cpp
  growth_random_test.cpp
  island_test.cpp
  lanes_test.cpp
  liveness_test.cpp
  memory_budget_test.cpp
  probe_test.cpp
  probe_turns_test.cpp reminder_test.cpp
  saved_run_test.cpp
  shards_faults_test.cpp
  shards_random_test.cpp
  shards_refusal_test.cpp
  shards_test.cpp
  token_bucket_test.cpp usual_norm_test.cpp)
