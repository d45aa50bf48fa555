target_sources(diloco_core_tests PRIVATE amounts_test.cpp buffer_pool_test.cpp settings_sources_test.cpp settings_test.cpp suggest_test.cpp typed_text_test.cpp types_test.cpp checksum_test.cpp)
