// A syncer's merge device. It decodes the contributions, averages and orthogonalises them, and returns the merged pseudo-gradient.
//
// The outer step stays on the host: moving weights, momentum and image both ways would take as long as the step itself. The device works
// on one tensor at a time, so its memory does not depend on the size of a fragment.
#pragma once

#include <string>

#include "diloco/syncer/syncer.h"

namespace diloco {

// Without an index in `name`, shard I takes device I modulo their number. The mean has the host's bits, and so has RDA in a complete round
// of whole tensors. Throws ConfigError if there is no such device, if this build has no kernels for it, or if a capture could not be
// replayed.
MergeDevice open_merge_device(const std::string& name, const SyncerOptions& options);

}  // namespace diloco
