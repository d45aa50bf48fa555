diloco_layer(rule
  SOURCES agreement.cpp plan.cpp scope.cpp state.cpp step.cpp
  DEPENDS base fragment
  LIBS fmt::fmt nlohmann_json::nlohmann_json)
