// The list of what counts: which files, of which versions, make up the state of a run. One JSON object in an envelope with a
// format number and a checksum, replaced as a whole.
#pragma once

#include <cstdint>
#include <map>
#include <optional>
#include <string>
#include <vector>

#include "diloco/storage/fragment_file.h"

namespace diloco {

struct Manifest {
  std::uint64_t number = 0;  // of the write; greater is newer
  std::uint64_t epoch = 0;   // highest that any version may have been given
  std::map<std::string, std::string> settings;     // that the syncer was started with
  std::map<std::string, std::string> ordered;      // those that `diloco ctl set` has changed since
  std::optional<RunModel> model;                   // none until there are weights
  std::vector<std::vector<StoredFile>> fragments;  // by number in the plan; newest first
  std::string data = {};                           // as in SavedRun
  std::vector<LaterRecords> later = {};
};

std::string encode_manifest(const Manifest& manifest);
// Throws StorageError if the text is damaged, ConfigError if it is of a newer format; both say so without the file's name.
Manifest decode_manifest(const std::string& text);

}  // namespace diloco
