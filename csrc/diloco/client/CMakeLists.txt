diloco_layer(client
  SOURCES collect_weights.cpp lease_line.cpp link_probe.cpp monitor_line.cpp status_query.cpp send_metrics.cpp
  DEPENDS base codec core storage transport wire
  LIBS fmt::fmt nlohmann_json::nlohmann_json
  PUBLIC_LIBS Threads::Threads)
