target_sources(diloco_core_tests PRIVATE
  layout_test.cpp
  part_test.cpp
  natural_order_test.cpp
  plan_test.cpp
  plan_property_test.cpp
  rows_test.cpp
  explain_test.cpp
  payload_layout_test.cpp
  schedule_test.cpp)
