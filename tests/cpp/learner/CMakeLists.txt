target_sources(diloco_core_tests PRIVATE ledger_file_test.cpp mover_test.cpp mover_passes_test.cpp allocations.cpp shared_anchors_test.cpp staging_threads_test.cpp
  cluster_test.cpp lockstep_test.cpp refusal_test.cpp keys_test.cpp
  lifecycle_test.cpp device_store_test.cpp device_mover_test.cpp growth_test.cpp growth_faults_test.cpp island_test.cpp phases_test.cpp)
