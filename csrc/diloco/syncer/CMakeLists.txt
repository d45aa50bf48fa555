diloco_layer(syncer
  SOURCES syncer.cpp workers.cpp offload.cpp event_log.cpp line_sum.cpp capture.cpp report.cpp memory_limit.cpp program.cpp
          extra_files.cpp hosting.cpp
  DEPENDS base codec merge core storage transport client watch wire
  LIBS fmt::fmt nlohmann_json::nlohmann_json CLI11::CLI11
  PUBLIC_LIBS Threads::Threads)

# The native program: no Python, no torch.
add_executable(diloco-syncer main.cpp)
target_link_libraries(diloco-syncer PRIVATE diloco::syncer diloco_flags)
