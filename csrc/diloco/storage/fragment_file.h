// One version of one fragment as a safetensors file, which the public library reads: `theta.NAME` for every parameter, the outer
// optimizer's arrays `outer0.NAME` and `outer1.NAME`, and `merged_to`, rows of incarnation and token. Clock, round and version are
// its metadata.
#pragma once

#include <cstdint>
#include <string>

#include "diloco/core/saved_run.h"
#include "diloco/storage/disk.h"

namespace diloco {

// What the manifest says of a file.
struct StoredFile {
  Version version;
  std::string name;
  std::uint64_t bytes = 0;
  std::uint64_t checksum = 0;  // xxh3-64 of all of them
  bool operator==(const StoredFile&) const = default;
};

// Writes DIRECTORY/NAME. Throws StorageError.
StoredFile write_fragment(Disk& disk, const std::string& directory, const std::string& name, const RunModel& model,
                          FragmentId fragment, const SavedFragment& saved);
// Throws StorageError with what is wrong: missing, of another size, changed by as much as a bit.
SavedFragment read_fragment(const std::string& directory, const StoredFile& file, const RunModel& model, FragmentId fragment);
// Reads only the header, so it notices a file that is missing or of another size, and not every change.
TrainedTable read_trained(const std::string& directory, const StoredFile& file);

}  // namespace diloco
