# An asynchronous accelerator for the Python tests, which load it with tests/python/support/mock_device.py.
set(ops ${PROJECT_SOURCE_DIR}/csrc/diloco/torch/ops)
add_library(diloco_mock_device MODULE streams.cpp runtime.cpp operators.cpp kernels.cpp launcher.cpp collectives.cpp
  ${ops}/device_ops.cpp ${ops}/checks.cpp)
target_link_libraries(diloco_mock_device PRIVATE diloco_flags diloco::kernels diloco::fragment diloco::outer torch)
target_include_directories(diloco_mock_device PRIVATE ${CMAKE_CURRENT_SOURCE_DIR}/..)
target_compile_options(diloco_mock_device PRIVATE -Og -ffp-contract=off)
set_source_files_properties(launcher.cpp PROPERTIES COMPILE_OPTIONS -O3)  # every parameter passes through the kernels
set_target_properties(diloco_mock_device PROPERTIES UNITY_BUILD ON LIBRARY_OUTPUT_DIRECTORY ${PROJECT_BINARY_DIR})
