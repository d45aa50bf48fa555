diloco_layer(lab
  SOURCES
    decoupled.cpp
    failures.cpp
    lab_json.cpp
  DEPENDS base fragment core sim
  LIBS fmt::fmt nlohmann_json::nlohmann_json)
