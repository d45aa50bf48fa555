target_sources(diloco_core_tests PRIVATE codec_test.cpp parts_test.cpp)
