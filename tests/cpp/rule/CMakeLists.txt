target_sources(diloco_core_tests PRIVATE
  facts_test.cpp rule_test.cpp)
