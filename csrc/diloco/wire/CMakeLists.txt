diloco_layer(wire
  SOURCES header.cpp objects.cpp fields.cpp handshake.cpp round_messages.cpp ctl_messages.cpp lease_messages.cpp msgpack.cpp
          figure_messages.cpp control_messages.cpp
  DEPENDS base fragment
  LIBS nlohmann_json::nlohmann_json)
