// The syncer's part of a snapshot, from the wire into a folder that has the form of a state directory.
#pragma once

#include <functional>
#include <string>

#include "diloco/wire/messages.h"

namespace diloco {

using ReadObject = std::function<BufferPtr(std::uint32_t shard, const std::string& name)>;

// `contents`: the snapshot's index, with each fragment's outer_steps from its shard.
// `stored` is told of each fragment in turn whose tokens are in it. It may throw, and so may `read`.
// One fragment is in memory at a time. Throws TransportError, StorageError.
void collect_weights(std::uint32_t shards, const ReadObject& read, const std::string& contents, const std::string& folder,
                     const std::function<void(const MergedTable&)>& stored);

}  // namespace diloco
