// What outlives a syncer: values that its core gives away to be stored (Persist), and takes up again at the next start.
// Any combination of fragments' versions is a state a run can go on from, because learners adopt what they are sent.
#pragma once

#include <algorithm>
#include <cstddef>
#include <cstdint>
#include <functional>
#include <memory>
#include <map>
#include <optional>
#include <string>
#include <vector>

#include "diloco/base/types.h"
#include "diloco/fragment/layout.h"
#include "diloco/fragment/plan.h"
#include "diloco/fragment/schedule.h"
#include "diloco/merge/merge.h"
#include "diloco/wire/messages.h"

namespace diloco {

// The model as the run has it: what it began with, and after each growth.
struct RunModel {
  struct Extent {
    std::size_t tensors = 0;
    std::uint32_t fragments = 0;
    bool operator==(const Extent&) const = default;
  };
  Layout layout;
  Plan plan;
  std::vector<Extent> extents;
  bool operator==(const RunModel&) const = default;
  // It is `earlier`, or has grown from it.
  bool extends(const RunModel& earlier) const {
    const auto begins = [](const auto& all, const auto& first) {
      return first.size() <= all.size() && std::equal(first.begin(), first.end(), all.begin());
    };
    return begins(layout.tensors, earlier.layout.tensors) && begins(plan.fragments, earlier.plan.fragments);
  }
};

// What one incarnation of a learner has trained on, merged or not.
struct Trained {
  std::string learner;
  std::uint64_t tokens = 0;
};
using TrainedTable = std::map<Incarnation, Trained>;

struct SavedFragment {
  std::shared_ptr<const FragmentState> state;
  MergedTable merged;  // whose tokens are in it
  Clock clock = 0;     // of the round that made it
  std::uint64_t round = 0;
  TrainedTable trained = {};  // of the whole run when this version was made, or at a snapshot's cut
};

// The records of a moment after the stored weights. They hold if learners bring back these versions or later ones of their epoch.
struct LaterRecords {
  std::vector<Version> versions;  // by fragment
  std::string data;
};

struct SavedRun {
  std::uint64_t epoch = 0;  // the highest that any version may have been given
  RunModel model;
  std::vector<std::optional<SavedFragment>> fragments;  // by number in the plan
  std::string data = {};                                // the records of core/syncer/data_record.h
  std::vector<LaterRecords> later = {};

  // It has every fragment of this shard that the run began with.
  bool whole(std::uint32_t shard = 0) const {
    for (FragmentId p = 0; p < model.plan.cycle(); ++p) {
      if (model.plan.fragments[p].shard == shard && !fragments[p]) return false;
    }
    return true;
  }
};

// The same weights under the name that they have in another epoch.
std::shared_ptr<const FragmentState> in_epoch(FragmentState state, std::uint64_t epoch);

// A shard hears late how far the other shards have merged each incarnation. Returns its records (WriteOffs::store_in) with `merged_to`
// in place of what it had heard.
std::string with_merges_elsewhere(const std::string& records, const std::function<std::uint64_t(Incarnation)>& merged_to);

// A dense f32 copy of the weights, by tensor of the layout; empty unless every fragment has a state.
std::vector<std::vector<float>> weights_by_tensor(const Layout& layout, const Plan& plan,
                                                  const std::vector<std::shared_ptr<const FragmentState>>& fragments);

}  // namespace diloco
