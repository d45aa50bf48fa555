// A run once more: the event log, line by line, and the payloads that were captured go through the functions that the syncer
// merges with, and every version is compared with the checksums that the log has of it.
//
// Where a fragment goes on from is a value (start_from): a learner's anchor here, and whatever else has a state some day.
// One owner; threads are only lent to one merge.
#pragma once

#include <cstdint>
#include <map>
#include <memory>
#include <optional>
#include <string>
#include <vector>

#include "diloco/codec/parts.h"
#include "diloco/base/buffer_pool.h"
#include "diloco/base/settings.h"
#include "diloco/base/types.h"
#include "diloco/fragment/plan.h"
#include "diloco/merge/merge.h"
#include "diloco/merge/merge_job.h"
#include "diloco/syncer/workers.h"

namespace diloco {

// What came of one line.
struct Replayed {
  enum class Kind {
    kNothing,      // the line makes no version
    kSame,         // a version, bit for bit
    kNotCaptured,  // a version that cannot be made: something it needs was not kept
    kDiffers,      // from what the log says; nothing after it can be compared
  };
  Kind kind = Kind::kNothing;
  std::string text;             // of the last two: what is missing, or what differs, expected and got
  std::vector<double> cosines;  // of each member with the merged gradient, if asked for; 0 without a direction
};

class Replay {
 public:
  // `capture`: the folder that the syncer was given. `threads`: that merge, at least 1.
  Replay(std::string capture, unsigned threads);

  // The next line of the log; its order is that of the run. Throws ConfigError if it is not as a syncer writes it.
  Replayed take(const std::string& line, bool cosines = false);

  void start_from(FragmentId fragment, std::shared_ptr<const FragmentState> state, ConstBufferPtr image);

  // Of the newest version of every fragment, f32, by tensor of layout(); empty unless each has one.
  std::vector<std::vector<float>> weights() const;
  const Layout& layout() const { return layout_; }

 private:
  struct Held {
    FragmentFormat format;
    std::shared_ptr<const FragmentState> state;  // null: not known
    ConstBufferPtr image;
    std::map<Version, ConstBufferPtr> retained;  // anchor = syncer: images that contributions may start from
  };

  struct Line;  // JSON
  void begin_life(const Line& line);
  void forget_model();
  void begin_epoch(std::uint64_t epoch);
  void take_plan(const Line& line);
  void take_parts(const Line& line);
  void take_rounding(const Line& line);
  Replayed take_init(const Line& line);
  Replayed take_merge(const Line& line, bool cosines);
  Held& held_of(const Line& line);
  std::vector<double> cosines_of(MergeJob job) const;
  Parallel parallel();

  const std::string capture_;
  std::unique_ptr<Workers> workers_;  // null: one thread
  BufferPool buffers_;
  Settings settings_;
  std::optional<Codec> retired_up_, retired_down_;  // what the run has sent where its migrated settings say int4
  IsoVersion iso_version_ = IsoVersion::kCurrent;
  Layout layout_;
  Plan plan_;
  std::vector<Held> fragments_;
  std::uint64_t epoch_ = 0;
  std::map<std::string, std::vector<Part>> parts_;  // by incarnation, of islands that send blocks
  bool sharded_ = false;
  std::map<FragmentId, std::shared_ptr<const FragmentState>> of_other_lives_;  // the newest; with several shards only
};

}  // namespace diloco
