// Reads and writes the model's extra files in a state directory, as the objects `files/NAME`. All state is in the files, so an upload
// goes on after a restart of either side. One thread at a time may use a folder.
#pragma once

#include <cstdint>
#include <filesystem>

#include "diloco/wire/objects.h"

namespace diloco {

// Returns a number that tells the contents of two files of one name apart. Throws StorageError.
std::uint64_t file_stamp(const std::filesystem::path& file);

// Returns the reply, after waiting for the disk. The empty name is that of the list. `state_dir` is empty if the syncer has none.
OutFrame serve_file(const std::filesystem::path& state_dir, const ObjectRequest& request);

// The same for a shard that moves between sites. Its files can only be read. They are the event log in `folder`, the newest version of
// each fragment, and last the manifest.
OutFrame serve_shard_file(const std::filesystem::path& folder, const ObjectRequest& request);

}  // namespace diloco
