diloco_layer(sim
  SOURCES
    cluster.cpp
    cluster_learner.cpp
    cluster_leases.cpp
    cluster_network.cpp
    cluster_syncer.cpp
    emulated_product.cpp
    invariants.cpp
    invariants_buffers.cpp
    invariants_fit.cpp
    invariants_leases.cpp
    invariants_ledger.cpp
    invariants_pacing.cpp
    invariants_progress.cpp
    invariants_rounds.cpp
    invariants_sessions.cpp
    invariants_values.cpp
    random_scenario.cpp
    run_scenario.cpp
    scenario_json.cpp
    shrink.cpp
    simulate.cpp
  DEPENDS base kernels fragment codec merge core
  LIBS fmt::fmt nlohmann_json::nlohmann_json)
if(DILOCO_SANITIZE)
  set_source_files_properties(scenario_json.cpp PROPERTIES COMPILE_OPTIONS ${DILOCO_RARELY_RUN})
endif()

# For developers, so it is built with the tests and not installed.
if(DILOCO_BUILD_TESTS)
  add_executable(diloco-simulate simulate_main.cpp program.cpp)
  target_compile_options(diloco-simulate PRIVATE ${DILOCO_NOT_NUMERIC})
  target_link_libraries(diloco-simulate PRIVATE diloco::sim diloco_flags fmt::fmt CLI11::CLI11)
endif()
