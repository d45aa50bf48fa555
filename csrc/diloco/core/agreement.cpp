#include "diloco/core/agreement.h"

#include <algorithm>
#include <array>
#include <cmath>
#include <numeric>
#include <utility>

#include "diloco/core/sampling.h"
#include "diloco/merge/members.h"

namespace diloco {
namespace {

using kernels::kBlock;

// A sample consists of a few blocks, each with some of its values.
constexpr std::uint64_t kSampledBlocks = 16, kValuesOfBlock = 256;
constexpr std::size_t kSampledMembers = 16;
constexpr unsigned kRoundsKept = 4;

// The values of each block have a mean square of 1, so that neither a learner's speed nor a tensor's learning rate matters.
std::vector<float> sample_of(const MergeJob& job, const MergeMember& member, std::span<const SampledBlock> blocks) {
  constexpr std::uint64_t kPrime = 2654435761;  // a stride that visits all rows and columns
  std::vector<float> sample;
  std::array<float, kBlock> decoded{};
  for (const SampledBlock& block : blocks) {
    Terms alone;
    alone.add(term_of(job, member, block.segment), 1.0F);
    alone.sum(block.begin, block.count, decoded.data());
    const double rms = root_mean_square({decoded.data(), block.count});
    for (std::uint64_t i = 0; i < std::min(block.count, kValuesOfBlock); ++i) {
      sample.push_back(rms > 0.0 ? static_cast<float>(decoded[i * kPrime % block.count] / rms) : 0.0F);
    }
  }
  return sample;
}

class Cosine {
 public:
  void add(double a, double b) {
    product_ += a * b;
    first_ += a * a;
    second_ += b * b;
  }
  std::optional<double> value() const {
    return first_ > 0.0 && second_ > 0.0 ? std::optional(product_ / std::sqrt(first_ * second_)) : std::nullopt;
  }
  double first_squares() const { return first_; }
  double second_squares() const { return second_; }

 private:
  double product_ = 0.0, first_ = 0.0, second_ = 0.0;
};

struct SuccessiveSamples {
  std::vector<float> before, now;
};

// The share of the mean's squared norm that the noise of so many members does not explain.
double signal_share(double of_mean, double of_deviations, std::size_t members) {
  return std::max(0.0, 1.0 - of_deviations / static_cast<double>(members * (members - 1)) / of_mean);
}

// The angle in radians by which the mean has turned less than a good step lets it turn.
std::optional<double> agreement_of(const std::vector<SuccessiveSamples>& members) {
  if (members.size() < 2) return std::nullopt;
  Cosine of_mean, of_deviations;
  for (std::size_t i = 0; i < members.front().now.size(); ++i) {
    double before = 0.0, now = 0.0;
    for (const SuccessiveSamples& member : members) {
      before += member.before[i];
      now += member.now[i];
    }
    before /= static_cast<double>(members.size());
    now /= static_cast<double>(members.size());
    of_mean.add(before, now);
    for (const SuccessiveSamples& member : members) of_deviations.add(member.before[i] - before, member.now[i] - now);
  }
  const std::optional<double> common = of_mean.value();
  if (!common) return std::nullopt;
  const auto angle = [](double cosine) { return std::acos(std::clamp(cosine, -1.0, 1.0)); };
  // A mean that reverses has overshot, even if the deviations reverse too. Learners with the same data have no deviations.
  const double baseline = std::max(0.0, of_deviations.value().value_or(0.0));
  const double signal = std::midpoint(signal_share(of_mean.first_squares(), of_deviations.first_squares(), members.size()),
                                      signal_share(of_mean.second_squares(), of_deviations.second_squares(), members.size()));
  // A good step lies between a mean that turns like noise and one whose signal does not turn at all.
  constexpr double kTowardsSteady = 0.5;
  const double allowed = std::lerp(angle(baseline), angle(std::lerp(baseline, 1.0, signal)), kTowardsSteady);
  return std::clamp(allowed - angle(*common), -1.0, 1.0);
}

}  // namespace

std::optional<double> Agreement::next(const MergeJob& job, std::span<const std::size_t> segments) {
  for (auto& [learner, sample] : last_) ++sample.rounds_ago;
  std::erase_if(last_, [](const auto& entry) { return entry.second.rounds_ago > kRoundsKept; });
  const std::vector<SampledBlock> blocks = evenly_spread_blocks(job.in, segments, kSampledBlocks);
  std::vector<SuccessiveSamples> compared;
  for (const MergeMember& member : job.members) {
    if (!has_weight(member) || (last_.size() == kSampledMembers && !last_.contains(member.learner))) continue;
    std::vector<float> now = sample_of(job, member, blocks);
    Sample before = std::exchange(last_[member.learner], {now});
    if (before.values.size() == now.size()) compared.push_back({std::move(before.values), std::move(now)});
  }
  return agreement_of(compared);
}

}  // namespace diloco
