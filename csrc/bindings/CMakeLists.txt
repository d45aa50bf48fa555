add_compile_options(${DILOCO_NOT_NUMERIC})

# The only targets that include Python. Not pybind11_add_module: torch bundles the pybind11 that must be used.
Python3_add_library(_C MODULE WITH_SOABI bindings.cpp bind_learner.cpp bind_syncer.cpp bind_plan.cpp
  bind_doctor.cpp bind_cluster.cpp bind_simulate.cpp bind_lab.cpp bind_collective.cpp bind_bench.cpp bind_wire.cpp
  bind_replay.cpp bind_parcels.cpp bind_leases.cpp named_weights.cpp)
set_target_properties(_C PROPERTIES UNITY_BUILD ON)  # as the layers are
target_include_directories(_C PRIVATE ${PROJECT_SOURCE_DIR}/csrc)
target_link_libraries(_C PRIVATE torch_python diloco_flags diloco::torch diloco::client diloco::syncer diloco::replay diloco::learner diloco::sim diloco::lab diloco::bench)
# For the installed wheel; in an editable install `import torch` first makes the libraries resolve by name.
set_target_properties(_C PROPERTIES INSTALL_RPATH "$ORIGIN/../torch/lib")

# What the command line needs. It takes headers from torch and none of its libraries, so it loads in milliseconds.
Python3_add_library(_C_light MODULE WITH_SOABI light.cpp bind_copies.cpp bind_fetch.cpp bind_settings.cpp)
set_target_properties(_C_light PROPERTIES UNITY_BUILD ON)
target_include_directories(_C_light PRIVATE ${PROJECT_SOURCE_DIR}/csrc)
target_link_libraries(_C_light PRIVATE torch_headers diloco_flags diloco::client diloco::syncer nlohmann_json::nlohmann_json)

install(TARGETS _C _C_light LIBRARY DESTINATION diloco COMPONENT python)
install(TARGETS diloco-syncer diloco-fleet RUNTIME DESTINATION diloco/bin COMPONENT python)

# What `pip install` needs, without tests and benchmarks.
add_custom_target(diloco_python DEPENDS _C _C_light diloco-syncer diloco-fleet)
