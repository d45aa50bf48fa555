diloco_layer(forecast
  SOURCES forecast.cpp learner_node.cpp network.cpp shard_node.cpp stand_in.cpp wiring.cpp
  DEPENDS base kernels fragment codec wire merge core
  LIBS fmt::fmt nlohmann_json::nlohmann_json)
