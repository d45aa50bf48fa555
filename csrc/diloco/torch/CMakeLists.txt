# An OBJECT library: the linker would drop the operators' static registration out of a static archive.
add_library(diloco_torch OBJECT
  tensor_access.cpp parameter_store.cpp process_group.cpp rank_group.cpp row_exchange.cpp windows.cpp buffer_rules.cpp
  ops/checks.cpp ops/fragment_ops.cpp ops/merge_ops.cpp ops/iso_ops.cpp ops/device_ops.cpp ops/operators.cpp ops/ops.cpp
  device/device_merge.cpp device/torch_slabs.cpp
  collective/agreement.cpp collective/collective_plan.cpp collective/collective.cpp collective/host_numbers.cpp
  collective/device_numbers.cpp device/tensor_merger.cpp)
add_library(diloco::torch ALIAS diloco_torch)
target_include_directories(diloco_torch PUBLIC ${PROJECT_SOURCE_DIR}/csrc)
target_link_libraries(diloco_torch PUBLIC diloco::learner diloco::merge diloco::outer diloco::syncer torch PRIVATE diloco_flags)
if(DILOCO_USE_CUDA)
  target_sources(diloco_torch PRIVATE ops/register_cuda.cpp)
  set_source_files_properties(ops/register_cuda.cpp PROPERTIES SKIP_UNITY_BUILD_INCLUSION ON)
  target_link_libraries(diloco_torch PUBLIC diloco::cuda ${CMAKE_DL_LIBS})
endif()
