target_sources(diloco_core_tests PRIVATE header_test.cpp messages_test.cpp msgpack_test.cpp messages_refusal_test.cpp fuzz_test.cpp)
