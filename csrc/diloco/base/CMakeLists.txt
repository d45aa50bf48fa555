diloco_layer(base
  SOURCES types.cpp checksum.cpp buffer_pool.cpp version.cpp settings.cpp settings_fields.cpp settings_validate.cpp settings_sources.cpp settings_file.cpp typed_text.cpp text_file.cpp merge_rules.cpp presets.cpp run_settings.cpp shard.cpp suggest.cpp amounts.cpp codes.cpp cores.cpp
  LIBS fmt::fmt diloco::xxhash)
set_source_files_properties(version.cpp PROPERTIES COMPILE_DEFINITIONS DILOCO_VERSION="${PROJECT_VERSION}")
