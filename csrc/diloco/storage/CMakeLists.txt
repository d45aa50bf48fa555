diloco_layer(storage
  SOURCES disk.cpp regular_file.cpp fragment_file.cpp manifest.cpp file_lock.cpp directory_lock.cpp shard_folders.cpp state_directory.cpp keeper.cpp
    inherited_run.cpp
  DEPENDS base fragment outer merge core
  LIBS fmt::fmt nlohmann_json::nlohmann_json
  PUBLIC_LIBS Threads::Threads)
