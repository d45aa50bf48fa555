#include "diloco/rule/agreement.h"

#include <algorithm>
#include <cmath>

#include "diloco/rule/constants.h"

namespace diloco::rule {

std::optional<Reading> Agreement::next(std::span<const float> theta, std::span<const float> pseudo_gradient, double steps) {
  if (earlier_.size() != theta.size()) earlier_.assign(theta.begin(), theta.end());
  // A momentum stretches a swing over tens of steps, however short the rounds are. The average also covers at least two rounds.
  const auto weight = static_cast<float>(std::min(0.5, steps / kAgreementSteps));
  Reading reading;
  double undone = 0.0, most_undone = 0.0, way_squares = 0.0, gradient_squares = 0.0;
  for (std::size_t i = 0; i < theta.size(); ++i) {
    const double way = static_cast<double>(theta[i]) - earlier_[i], gradient = pseudo_gradient[i];
    undone += way * gradient;
    way_squares += way * way;
    gradient_squares += gradient * gradient;
    if (way * gradient > most_undone) most_undone = way * gradient, reading.most_undone = i;
    earlier_[i] = std::lerp(earlier_[i], theta[i], weight);
  }
  const double way = std::sqrt(way_squares);
  reading.agreement = -undone / (way * std::sqrt(gradient_squares));
  if (!std::isfinite(reading.agreement)) return std::nullopt;
  undone_rounds_ = reading.agreement < -kClearAgreement ? undone_rounds_ + 1 : 0;
  least_way_ = undone_rounds_ > 1 ? std::min(least_way_, way) : way;
  reading.diverges = undone_rounds_ >= kDivergingRounds && way > kDivergingGrowth * least_way_;
  return reading;
}

}  // namespace diloco::rule
