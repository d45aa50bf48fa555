// The syncer's part of a snapshot, from the wire into a folder that has the form of a state directory.
#pragma once

#include <functional>
#include <string>

#include "diloco/client/parcel_line.h"
#include "diloco/wire/messages.h"

namespace diloco {

// `shards`: a line to each. `contents`: what begin_snapshot() gave, with each fragment's outer_steps from its shard.
// `stored` is told of each fragment in turn whose tokens are in it. It may throw, and so may `while_waiting`.
// One fragment is in memory at a time. Throws TransportError, StorageError.
void collect_weights(const std::vector<ParcelLine*>& shards, const std::string& contents, const std::string& folder,
                     const std::function<void(const MergedTable&)>& stored, const std::function<void()>& while_waiting);

}  // namespace diloco
