target_sources(diloco_core_tests PRIVATE
  rule_test.cpp)
