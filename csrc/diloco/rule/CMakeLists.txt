diloco_layer(rule
  SOURCES agreement.cpp facts.cpp inner.cpp plan.cpp scope.cpp state.cpp step.cpp
  DEPENDS base kernels fragment merge
  LIBS fmt::fmt nlohmann_json::nlohmann_json)
