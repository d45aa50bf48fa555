// Applies the rules of core/extrapolation.h and core/damping.h to every round. It owns the factor and what it has seen of each
// fragment, and calls no component.
#pragma once

#include <cstddef>
#include <cstdint>
#include <map>
#include <optional>
#include <set>
#include <string>
#include <vector>

#include "diloco/core/agreement.h"
#include "diloco/core/damping.h"
#include "diloco/core/extrapolation.h"
#include "diloco/core/peak_stride.h"
#include "diloco/core/syncer/component.h"

namespace diloco::syncer_core {

class Extrapolator : Component {
 public:
  explicit Extrapolator(const Component& base) : Component(base) {}

  // What the run is like at a round.
  struct Situation {
    std::size_t learners = 0;
    bool is_alone = false;  // The run has one learner, and has not just lost others.
    bool is_long = false;   // The round follows an outage.
    bool of_many = false;   // The fitted values are those for many learners.
    bool has_muon = false;  // Most learners use it or a relative.
  };
  // Changes a job that has the fitted values, and notes the reasons in the round.
  void apply_to(MergeJob& job, Round& round, const Situation& situation);
  // Whether the learning rate is beyond the trust region.
  bool pretrains() const { return width_ * peak_.value() > settings().trust_radius; }
  bool is_early(Clock clock) const { return clock < kEarlySteps && !left_early_phase_; }
  // That of the last round, if the rule applied to it.
  std::optional<double> factor() const { return factor_; }

 private:
  struct Track {
    std::vector<std::size_t> sampled;  // segments
    Agreement agreement;
    std::optional<RoundMotion> motion;  // of the round that made `version`, if that was in the early phase
    Version version;
    double withheld = 0.0;             // the distance by which its first two rounds fell short of the sum
    std::vector<double> first_speeds;  // by segment, in strides
    double longest_stride = 0.0;       // in its rounds so far
    unsigned overshoots = 0;           // rounds in a row in which a lower factor was to help
    bool given_up = false;
    Damping damping;
  };
  // Weighted means over the members of a round.
  struct Members {
    double count = 0.0;  // of as many equal ones as have the same sum
    double steps = 0.0, momentum = 0.0;
    Strides strides;
  };
  std::optional<Members> members_of(const Round& round) const;
  static void make_up_for_first_rounds(MergeJob& job, const Round& round, Track& track, double distance, double sum);
  void lengthen(MergeJob& job, Round& round, Track& track, const Members& members, std::size_t learners, bool of_many);
  float usual_gain(const MergeJob& job, const Situation& situation) const;
  double stable_share(const Members& members) const;
  Rebound::Reach reach_of(const Track& track, const Members& members) const;
  void damp(const MergeJob& job, const Round& round, Track& track, std::optional<std::size_t> matrix, float fitted_gain) const;
  void warn_of_overshoot(const Segment& segment, const char* consequence, float fitted_gain) const;
  std::optional<double> trusted_factor(Clock clock);
  void say_why_not(const std::string& reason);
  void say_once(const std::string& choice);
  bool gives_up(const Round& round, Track& track, double stride) const;
  void follow_model();

  Extrapolation extrapolation_;
  std::optional<double> factor_;
  std::map<FragmentId, Track> tracks_;
  Plan plan_;           // that the tracks were made for
  double width_ = 0.0;  // the mean of the matrices' shorter sides
  PeakStride peak_;
  std::size_t sampled_fragments_ = 0;
  bool left_early_phase_ = false, saw_first_rounds_ = false, warned_of_fixed_step_ = false;
  std::set<std::string> said_;
};

}  // namespace diloco::syncer_core
