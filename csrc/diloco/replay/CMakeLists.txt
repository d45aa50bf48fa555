diloco_layer(replay SOURCES replay.cpp captured.cpp
  DEPENDS base fragment codec merge storage syncer
  LIBS fmt::fmt nlohmann_json::nlohmann_json)
