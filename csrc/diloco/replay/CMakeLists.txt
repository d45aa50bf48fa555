diloco_layer(replay SOURCES replay.cpp captured.cpp
  DEPENDS base fragment codec merge storage syncer
  LIBS fmt::fmt nlohmann_json::nlohmann_json)

# The fuzzer replaces this file, so it must be an object of its own.
set_source_files_properties(captured.cpp PROPERTIES SKIP_UNITY_BUILD_INCLUSION ON)
