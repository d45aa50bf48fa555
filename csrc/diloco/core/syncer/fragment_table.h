// The run's model: its layout, the plan of fragments, and a slot with the weights of each fragment of this shard.
// It uses the Context only.
#pragma once

#include <cstdint>
#include <map>
#include <memory>
#include <optional>
#include <string>
#include <vector>

#include "diloco/core/syncer/context.h"
#include "diloco/core/usual_norm.h"
#include "diloco/merge/merge_job.h"

namespace diloco::syncer_core {

// A fragment's first weights while they are requested, decoded and stored. They belong to Bootstrap.
class FirstWeights {
 public:
  bool is_from(SessionId session) const { return from_ == session; }
  const MergedTable* merged() const { return begin_ ? &begin_->merged : nullptr; }  // null until they have arrived
  // The session will not deliver them, unless it already has.
  void give_up(SessionId session) {
    if (from_ == session && job_ == 0) from_ = 0;
  }

 private:
  friend class Bootstrap;
  SessionId from_ = 0;  // asked for its anchor
  JobId job_ = 0;
  bool outranked_ = false;  // a better source has come since they were asked for
  std::optional<Begin> begin_;
  std::string learner_;               // empty: what was stored
  std::optional<InitResult> result_;  // until it is persisted
};

struct FragmentSlot : FragmentFormat {
  std::shared_ptr<const FragmentState> state;
  Image image;                      // of state; with a compressed downlink the shadow, what its holders hold
  Image half;                       // the same in 16 bits, if the version is a half one
  std::vector<Digest> own_weights;  // of the learner that brought the first weights, as long as the state is those
  std::map<PayloadKind, std::shared_ptr<const std::string>> begins;  // encoded, for each way to send the version
  // Compressed downlink, once a round has been merged: what takes the holders of the version before to the image.
  struct Change {
    Version previous;
    Image bytes;
    kernels::Coarseness coarseness = 0;
  };
  std::optional<Change> change;
  std::map<Version, ConstBufferPtr> retained;  // anchor = syncer: images of earlier versions somebody works from
  Clock clock = 0;                             // of the round that made it
  std::uint64_t round = 0;
  Clock due = 0;
  TimePoint due_since = 0.0;      // since when T_K >= due without an open round; 0 = not due
  std::uint64_t open_round = 0;   // 0 = none
  Clock opened_at = 0;            // clock of the last opening
  Version origin;                 // holder's version the first state came from
  std::uint64_t first_epoch = 0;  // in which it came
  Version gave_way;               // version of first weights that a holder's have replaced
  bool merged_here = false;       // an outer step was made in this epoch
  FirstWeights init;
  std::optional<SavedFragment> saved;  // of an earlier incarnation, until this one has weights
  Seconds merge_s = 0.0;               // of its last merge, without the wait for earlier merges
  UsualNorm usual;                     // of what was merged

  const PayloadLayout& upload(const Begin& begin) const { return begin.kind == PayloadKind::kAnchor ? anchor : contribution; }
  PayloadKind change_kind() const { return half.bytes ? PayloadKind::kHalfChange : PayloadKind::kChange; }
  PayloadKind image_kind() const { return half.bytes ? PayloadKind::kHalfImage : PayloadKind::kImage; }
  Version version() const { return state ? state->version : Version{}; }
  // Whether a learner's version may still replace these weights. It may not once learners have settled their accounts by them, or
  // are about to.
  bool gives_way_to(const Version& held) const {
    return !merged_here && open_round == 0 && (origin.none() || (origin.n == 0 && held.n > 0));
  }
};

class FragmentTable : InContext {
 public:
  explicit FragmentTable(Context& context) : InContext(context) {}

  const std::optional<Layout>& layout() const { return layout_; }  // none before the first learner
  const Plan& plan() const { return plan_; }
  const std::vector<RunModel::Extent>& extents() const { return extents_; }  // as the run began, and after each growth
  // Slots are by number in the plan. Those of other shards stay empty.
  FragmentSlot& operator[](FragmentId p) { return slots_[p]; }
  const FragmentSlot& operator[](FragmentId p) const { return slots_[p]; }
  std::size_t size() const { return slots_.size(); }
  auto begin() { return slots_.begin(); }
  auto end() { return slots_.end(); }
  std::uint32_t owned() const { return owned(plan_.size()); }
  bool owns(FragmentId p) const;
  std::shared_ptr<const FragmentState> newest(FragmentId p) const;
  std::uint32_t owned(std::uint32_t of_first) const;
  std::uint32_t without_weights() const;
  bool added(FragmentId p) const;
  std::uint32_t quorum_of(FragmentId p) const;
  bool too_stale(const Version& base, FragmentId p) const;
  std::uint32_t sync_every() const { return sync_every_; }  // of the schedule, which the Fitter may make shorter than the setting
  void set_sync_every(std::uint32_t steps) { sync_every_ = steps; }
  kernels::Coarseness coarseness() const { return coarseness_; }  // of the changes, which the Fitter suits to the downlinks
  void set_coarseness(kernels::Coarseness coarseness) { coarseness_ = coarseness; }
  Clock first_due_clock(FragmentId p) const;
  Clock next_due_clock(FragmentId p, Clock opened_at) const;
  std::uint64_t largest_contribution() const;
  std::uint64_t retained_bytes() const;
  Welcome outline(const RunModel::Extent& extent) const;
  std::shared_ptr<const RunModel> model();
  void begin_with(const Hello& first);
  void take_model(const RunModel& taken);
  void append(const std::vector<TensorSpec>& tensors);
  void clear();
  void announce_layout();
  // Returns the frozen tensors for which the learner must be refused.
  std::vector<std::string> compare_fixed(const Hello& hello, bool invited);
  void take_fixed(const Hello& hello);

 private:
  void say_isotropic() const;
  void fill_slots();

  std::optional<Layout> layout_;
  Plan plan_;
  std::vector<RunModel::Extent> extents_;
  std::shared_ptr<const RunModel> model_;
  bool has_met_learner_ = false;
  std::vector<FragmentSlot> slots_;
  std::uint32_t sync_every_ = settings().sync_every;
  kernels::Coarseness coarseness_ = coarseness_for_bits(settings().downlink_bits);
};

}  // namespace diloco::syncer_core
