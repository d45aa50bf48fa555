target_sources(diloco_core_tests PRIVATE
  distant_losses_test.cpp
  island_test.cpp
  lanes_test.cpp
  leases_test.cpp
  liveness_test.cpp
  permissions_test.cpp
  sites_test.cpp
  token_reports_test.cpp
  memory_budget_test.cpp
  part_core_test.cpp
  probe_test.cpp
  probe_turns_test.cpp
  reminder_test.cpp
  session_test.cpp syncer_ledger_test.cpp
  token_bucket_test.cpp token_ledger_test.cpp usual_norm_test.cpp norm_history_test.cpp)
