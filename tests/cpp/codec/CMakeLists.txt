target_sources(diloco_numeric_tests PRIVATE codec_test.cpp entropy_test.cpp exponents_test.cpp parts_test.cpp)
