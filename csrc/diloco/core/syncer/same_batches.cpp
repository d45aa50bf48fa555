#include "diloco/core/syncer/same_batches.h"

#include <fmt/format.h>

#include <algorithm>

namespace diloco::syncer_core {

std::string SameBatches::note(const std::string& learner, std::uint64_t digest) {
  constexpr std::size_t kMostDigests = 1 << 14;  // Every restart can bring a new one.
  if (digest == 0 || warned_) return {};
  if (first_with_.size() >= kMostDigests) first_with_.clear();
  const std::string& first = first_with_.try_emplace(digest, learner).first->second;
  if (first == learner) return {};
  warned_ = true;
  return fmt::format(
      "learners '{}' and '{}' train on the same batches, and together learn no more than one. Seed random batches with "
      "torch.manual_seed(diloco.shard_seed(optimizer.learner.learner_id, seed + rank)) and another seed after each restart, "
      "or load a dataset with diloco.data.ShareLoader(dataset, diloco.data.share(), batch_size)",
      std::min(first, learner), std::max(first, learner));
}

}  // namespace diloco::syncer_core
