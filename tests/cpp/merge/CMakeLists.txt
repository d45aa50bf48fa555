target_sources(diloco_numeric_tests PRIVATE
  screen_test.cpp
  weights_test.cpp
  mean_merge_test.cpp
  merge_cases_test.cpp
  codecs_test.cpp
  rda_merge_test.cpp
  run_merge_test.cpp
  run_merge_safety_test.cpp
  syncer_anchor_test.cpp
  change_test.cpp
  iso_test.cpp
  image_test.cpp
  init_fragment_test.cpp
  cuda_merge_test.cpp)
