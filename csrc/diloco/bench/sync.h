// The syncer's arithmetic for one sync of a whole model, which `diloco bench pretrain` and `diloco doctor` time.
#pragma once

#include "diloco/bench/workload.h"
#include "diloco/merge/merge.h"

namespace diloco::bench {

// "sync": one complete round of every fragment, of so many members with noise. `device` may be null.
Workload sync_workload(const Layout& layout, const Settings& settings, unsigned members, const Parallel& parallel,
                       const TensorMerger& device);

}  // namespace diloco::bench
