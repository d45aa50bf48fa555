target_sources(diloco_core_tests PRIVATE endpoint_test.cpp exchange_test.cpp inproc_script_test.cpp lifecycle_test.cpp
  big_transfer_test.cpp limits_test.cpp zmq_raw_test.cpp greedy_test.cpp fork_test.cpp keys_test.cpp moved_test.cpp curve_test.cpp)
