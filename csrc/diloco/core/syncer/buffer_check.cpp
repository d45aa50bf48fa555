#include "diloco/core/syncer/buffer_check.h"

#include <fmt/format.h>

#include <algorithm>
#include <cmath>

namespace diloco::syncer_core {

// A statistic of raw features or a counter may leave its first value far behind, but then it does so on the other learners too.
std::string BufferCheck::review(const Contribution& contribution, std::span<const float> peaks) {
  constexpr double kLeastRatio = 1e4, kRatioWithoutWitness = 1e18;
  if (settings().max_norm_ratio <= 0.0) return {};
  const double ratio = std::max(settings().max_norm_ratio, kLeastRatio);
  const FragmentSlot& slot = fragments_[contribution.begin.fragment];
  Session* session = sessions_.of_incarnation(contribution.incarnation);
  std::string finding;
  for (std::size_t i = 0; i < peaks.size(); ++i) {
    const Segment& segment = slot.contribution.segments[i];
    if (segment.buffer && session) session->buffers.peaks_[segment.tensor] = peaks[i];
    if (peaks[i] <= ratio) continue;
    float global = 1.0F;
    for (const float value : std::span(slot.state->theta->f32() + segment.element_offset, segment.numel)) {
      global = std::max(global, std::abs(value));
      if (peaks[i] <= ratio * global) break;
    }
    double most = std::max(ratio, kRatioWithoutWitness) * global;
    if (const auto others = peak_of_others(session, segment.tensor)) most = std::min(most, ratio * std::max(global, *others));
    if (peaks[i] <= most) continue;
    finding = fmt::format(
        "its buffer '{}' has a value of magnitude {:.3g}; expected at most {:.3g}, by the global weights and the other "
        "learners. Check its data, or raise max_norm_ratio if the value is right",
        fragments_.layout()->tensors[segment.tensor].name, peaks[i], most);
  }
  return finding;
}

// It is the lower median, so that the learners of one faulty site do not vouch for each other.
std::optional<float> BufferCheck::peak_of_others(const Session* own, std::uint32_t tensor) const {
  std::vector<float> peaks;
  for (const Session& other : sessions_.live()) {
    if (&other != own && other.buffers.peaks_.contains(tensor)) peaks.push_back(other.buffers.peaks_.at(tensor));
  }
  if (peaks.empty()) return std::nullopt;
  std::ranges::sort(peaks);
  return peaks[(peaks.size() - 1) / 2];
}

}  // namespace diloco::syncer_core
