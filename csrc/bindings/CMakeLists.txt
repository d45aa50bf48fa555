# The bindings only convert arguments and results.
add_compile_options($<$<CONFIG:Release>:-O1>)

# The only targets that include Python. Not pybind11_add_module: torch bundles the pybind11 that must be used.
Python3_add_library(_C MODULE WITH_SOABI bindings.cpp bind_learner.cpp bind_syncer.cpp bind_plan.cpp bind_doctor.cpp
  bind_collective.cpp bind_replay.cpp bind_buffers.cpp bind_leases.cpp learner_stats.cpp named_weights.cpp workloads.cpp)
target_link_libraries(_C PRIVATE diloco::torch)
set(library_layers ${DILOCO_TORCH_FREE_LAYERS})
list(REMOVE_ITEM library_layers forecast sim lab bench)
diloco_link_first(_C ${library_layers} doctor)

# The laboratory. It leaves out the layer `torch`, whose operators can be registered only once.
Python3_add_library(_C_lab MODULE WITH_SOABI lab.cpp bind_cluster.cpp bind_simulate.cpp bind_lab.cpp bind_bench.cpp
  bind_leases.cpp learner_stats.cpp named_weights.cpp)
diloco_link_first(_C_lab ${DILOCO_TORCH_FREE_LAYERS})

foreach(module IN ITEMS _C _C_lab)
  set_target_properties(${module} PROPERTIES UNITY_BUILD ON UNITY_BUILD_BATCH_SIZE 0)  # as the layers are
  target_include_directories(${module} PRIVATE ${PROJECT_SOURCE_DIR}/csrc)
  target_link_libraries(${module} PRIVATE torch_python diloco_flags)
  # For the installed wheel; in an editable install `import torch` first makes the libraries resolve by name.
  set_target_properties(${module} PROPERTIES INSTALL_RPATH "$ORIGIN/../torch/lib")
endforeach()

# What the command line needs. It takes headers from torch and none of its libraries, so it loads in milliseconds.
Python3_add_library(_C_light MODULE WITH_SOABI light.cpp bind_control.cpp bind_copies.cpp bind_objects.cpp bind_settings.cpp cuda_kernels.cpp)
set_source_files_properties(cuda_kernels.cpp PROPERTIES COMPILE_DEFINITIONS DILOCO_CUDA_KERNELS=$<BOOL:${DILOCO_USE_CUDA}>)
set_target_properties(_C_light PROPERTIES UNITY_BUILD ON)
target_include_directories(_C_light PRIVATE ${PROJECT_SOURCE_DIR}/csrc)
target_link_libraries(_C_light PRIVATE torch_headers diloco_flags nlohmann_json::nlohmann_json)
diloco_link_first(_C_light base kernels fragment codec outer wire merge rule quorum core forecast storage transport client watch syncer)

install(TARGETS _C _C_light _C_lab LIBRARY DESTINATION diloco COMPONENT python)
install(TARGETS diloco-syncer diloco-fleet RUNTIME DESTINATION diloco/bin COMPONENT python)

# What `pip install` needs, without tests and benchmarks. setup.py repeats the summary after the lines of setuptools.
file(WRITE ${PROJECT_BINARY_DIR}/summary.txt "diloco is built for torch ${torch_version}, ${DILOCO_CUDA_SUMMARY}\n")
add_custom_target(diloco_python COMMAND ${CMAKE_COMMAND} -E cat ${PROJECT_BINARY_DIR}/summary.txt COMMENT "Finishing the build"
  DEPENDS _C _C_light _C_lab diloco-syncer diloco-fleet VERBATIM)
