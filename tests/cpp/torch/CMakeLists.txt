target_sources(diloco_torch_tests PRIVATE tensor_access_test.cpp parameter_store_test.cpp ops_test.cpp device_ops_test.cpp process_group_test.cpp
  collective_test.cpp tensor_merger_test.cpp)
