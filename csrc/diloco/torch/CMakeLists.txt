# An OBJECT library: the linker would drop the operators' static registration out of a static archive.
add_library(diloco_torch OBJECT tensor_access.cpp parameter_store.cpp checks.cpp fragment_ops.cpp merge_ops.cpp iso_ops.cpp device_ops.cpp
  operators.cpp device_merge.cpp device_streams.cpp device_staging.cpp device_adoption.cpp ops.cpp process_group.cpp rank_group.cpp agreement.cpp collective_plan.cpp collective.cpp host_numbers.cpp device_numbers.cpp)
add_library(diloco::torch ALIAS diloco_torch)
target_include_directories(diloco_torch PUBLIC ${PROJECT_SOURCE_DIR}/csrc)
target_link_libraries(diloco_torch PUBLIC diloco::learner diloco::merge diloco::outer torch PRIVATE diloco_flags)
if(DILOCO_USE_CUDA)
  target_sources(diloco_torch PRIVATE register_cuda.cpp)
  set_source_files_properties(register_cuda.cpp PROPERTIES SKIP_UNITY_BUILD_INCLUSION ON)
  target_link_libraries(diloco_torch PUBLIC diloco::cuda)
endif()
