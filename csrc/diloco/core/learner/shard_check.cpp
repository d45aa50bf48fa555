#include "diloco/core/learner/shard_check.h"

#include <fmt/format.h>

namespace diloco::learner_core {

std::vector<std::uint64_t> siblings_of(LinkTable& links) {
  std::vector<std::uint64_t> incarnations;
  for (const ShardLink& link : links) {
    if (!link.up() || link.card.life == 0) return {};
    incarnations.push_back(link.card.life);
  }
  return incarnations;
}

std::string foreign_shard(LinkTable& links, Seconds heartbeat_interval_s) {
  for (const ShardLink& witness : links) {
    if (witness.session == 0 || witness.card.siblings.size() != links.size()) continue;
    const TimePoint reported = witness.card_at - witness.card.siblings_age_s;
    for (const ShardLink& other : links) {
      // Learners need a heartbeat or two to notice that a shard has been restarted.
      const bool was_there = other.card_at - other.card.uptime_s + (2 * heartbeat_interval_s) < reported;
      if (other.session == 0 || !was_there || witness.card.siblings[other.shard] == other.card.life) continue;
      return fmt::format(
          "the {} and the {} belong to different runs: the learners of the former train with another shard {}. Correct the list of "
          "addresses",
          links.name_of(witness), links.name_of(other), other.shard);
    }
  }
  return {};
}

std::string untrained_shard(LinkTable& links) {
  constexpr std::uint64_t kSeveral = 2;
  for (const ShardLink& untrained : links) {
    for (const ShardLink& other : links) {
      if (untrained.session == 0 || other.session == 0 || untrained.card.outer_steps > 0 || other.card.outer_steps < kSeveral) continue;
      return fmt::format(
          "{} has no trained weights, while {} has, so its part of the model starts anew unless a learner brings them back. "
          "If they are stored, stop this run and start that shard with its state directory",
          links.name_of(untrained), links.name_of(other));
    }
  }
  return {};
}

}  // namespace diloco::learner_core
