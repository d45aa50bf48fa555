target_sources(diloco_core_tests PRIVATE
  pacing_test.cpp
  quorum_test.cpp)
