// The rule by which preset = auto chooses the length of an outer step. docs/design/algorithm.md gives the reasons.
//
// One process would have made the learners' steps one after the other. While the weights move little, that is the sum of their updates.
// So the mean is multiplied by up to the number of learners, within a trust region, and by less once the updates turn back.
#pragma once

#include <cstddef>
#include <cstdint>

#include "diloco/fragment/schedule.h"
#include "diloco/merge/merge.h"

namespace diloco {

// Until this clock a run is in its early phase. It syncs more often, and looks ahead instead of having an outer momentum.
constexpr Clock kEarlySteps = 128;

// The interval of the early phase at this clock, if one sync keeps the links or the merger busy for so many steps.
std::uint32_t early_interval(Clock clock, double busy_steps, std::uint32_t usual);

// The factor on the leading directions of the mean pseudo-gradient, in the long run.
class Extrapolation {
 public:
  struct Bounds {
    double least = 0.0;    // what the preset gives those directions anyway
    double trusted = 0.0;  // the edge of the trust region
    std::size_t learners = 0;
    double steps = 0.0;  // of the round
  };
  // Call it before the other functions. A run that continues begins with the mean, since it may have found longer steps too long.
  void bound(const Bounds& bounds, bool is_new_run);
  // Takes the result of Agreement for that round, which is this share of one sync of the model.
  void observe(double agreement, double share);
  double factor() const;
  bool can_fall() const { return factor() > bounds_.least; }
  // The factor for the other directions of a matrix, which stays high when only the leading ones swing.
  double bulk_factor() const;
  // A lookahead amplifies a swing, which a small trust region has no room for.
  double share_of_lookahead() const;

 private:
  double affordable(double steps) const;  // for a round of so many steps, without a measurement
  double expected() const;                // where the factor settles on pure noise
  double most() const;

  Bounds bounds_;
  double wanted_ = 0.0;  // It may pass the bounds a little, so that noise does not pull the factor away from them.
  double syncs_ = 0.0;   // that have been observed
};

// What one round of a fragment held, and how its merged pseudo-gradient was applied.
struct RoundMotion {
  double steps = 0.0;   // of the weighted mean, times the round's share
  double stride = 0.0;  // of the inner optimizers; 0 if it is not known
  double rate = 0.0;    // the outer learning rate without the lookahead
};

// The factor that a job gives the leading directions in the long run.
double leading_factor(const MergeJob& job);
// Changes the rate of averaged tensors, and keeps the steps of all others.
void set_rate_of_averaged(MergeJob& job, double rate);
// Makes the outer step equal to the merged pseudo-gradient, in every direction of every tensor.
void take_unchanged(MergeJob& job);
// The share of the gain that suits matrices of this width, if the gain was tuned for `wide` ones. The isotropic merge hardly shortens
// an update that has few directions.
float share_for_width(double width, double wide);
// Each of these changes a job that has the fitted values of the preset. The early phase calls all three, in this order.
// With a `stable_share` below 1, only that share of the learners raises the gain, and averaged tensors take the step of the mean.
void drop_momentum(MergeJob& job, std::size_t learners, double stable_share);
void extrapolate(MergeJob& job, double factor, double bulk_factor, double width);
// Adds the change of velocity since the fragment's last round, times the steps by which the inner momentum lags behind the gradients.
void look_ahead(MergeJob& job, const RoundMotion& before, const RoundMotion& now, double lag_steps);
// The same beside an outer momentum, where the outer state does not hold the last velocity: learners are sent the weights plus a share
// of their last step. The job needs a shadow, and keeps its gain in the long run.
void publish_ahead(MergeJob& job, double steps, double lag_steps);
// The steps to look ahead, after so many steps of optimizers with this momentum.
double lag_steps(double momentum, double age, std::size_t learners);

}  // namespace diloco
