// The first state of a fragment, from an uploaded anchor or from what an earlier life of the syncer has stored. Called on worker threads.
#pragma once

#include <memory>

#include "diloco/merge/merge.h"

namespace diloco {

struct InitJob {
  PayloadLayout in;   // of the anchor (all f32)
  PayloadLayout out;  // of the image
  OuterOptions outer;
  ConstBufferPtr payload;                      // null: the weights are those of `saved`
  std::shared_ptr<const FragmentState> saved;  // its outer state goes on, faded if `payload` is newer; null: zeros
  Version version;
  std::uint64_t chunk_bytes = 1 << 20;
};

struct InitResult {
  bool finite = false;                         // of the anchor and of its image
  std::shared_ptr<const FragmentState> state;  // valid if finite
  Image image;                                 // valid if finite; without checksums
  std::optional<ContentSums> sums;             // taken by who keeps an event log
  bool exact = true;                           // the image has not rounded the weights
};

// State and image come from the pool.
InitResult run_init(const InitJob& job, BufferPool& pool);
InitResult run_init(const InitJob& job);  // without a pool

}  // namespace diloco
