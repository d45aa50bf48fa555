#include "diloco/forecast/stand_in.h"

#include <fmt/format.h>

#include <algorithm>
#include <cmath>
#include <random>
#include <utility>

#include "diloco/base/run_settings.h"
#include "diloco/codec/codec.h"

namespace diloco::forecast {
namespace {

constexpr double kLargestFragment = 32768.0;  // elements, which are four of the smallest chunks in int4
constexpr std::uint64_t kSmallestChunk = 4224, kColumns = 128;

Settings settings_given_in(const RunSetup& setup) {
  SettingTexts given;
  for (const auto& [name, value] : setup.settings) given[name] = value;
  Settings settings = settings_of_run(Settings::from_map(given));
  settings.validate();
  return settings;
}

// Heartbeats would be nearly all the events of a run with long steps or syncs. This time is too short to change either.
Seconds resolution_s(const RunSetup& setup, double parameters) {
  const Seconds step_s = std::ranges::min(setup.sites, {}, &SiteSetup::step_s).step_s;
  const double rate = setup.sites.front().up_bytes_per_s;
  const Seconds sync_s = rate > 0.0 ? static_cast<double>(setup.sites.size()) * parameters / 2.0 / rate : 0.0;
  return std::max(sync_s / 128.0, std::clamp(sync_s / 32.0, step_s / 2.0, 8.0 * step_s));
}

}  // namespace

StandIn::StandIn(const RunSetup& setup) : settings_(settings_given_in(setup)) {
  for (const FragmentLoad& one : setup.fragments) {
    scale_ = std::max(scale_, static_cast<double>(one.matrix_elements + one.vector_elements) / kLargestFragment);
  }
  const auto scaled = [this](std::uint64_t real) { return static_cast<std::uint64_t>(std::ceil(static_cast<double>(real) / scale_)); };
  const auto add = [&](std::string name, std::vector<std::int64_t> shape) {
    if (shape.front() > 0) layout_.tensors.push_back({std::move(name), std::move(shape), setup.in_bf16 ? Dtype::kBf16 : Dtype::kF32, {}});
  };
  for (std::size_t p = 0; p < setup.fragments.size(); ++p) {
    const FragmentLoad& one = setup.fragments[p];
    add(fmt::format("layers.{}.weight", p), {static_cast<std::int64_t>((scaled(one.matrix_elements) + kColumns - 1) / kColumns), kColumns});
    add(fmt::format("layers.{}.bias", p), {static_cast<std::int64_t>(scaled(one.vector_elements))});
  }
  numel_ = static_cast<double>(layout_.numel());

  window_bytes_ = static_cast<double>(settings_.transfer_window_bytes());
  settings_.fragmenter = Fragmenter::kStrided;
  settings_.num_fragments = static_cast<std::uint32_t>(setup.fragments.size());
  settings_.chunk_bytes = std::max(scaled(settings_.chunk_bytes), std::min(kSmallestChunk, settings_.chunk_bytes));
  settings_.credit_window_bytes = std::max(scaled(settings_.transfer_window_bytes()), 4 * settings_.chunk_bytes);
  settings_.lanes = 1;
  settings_.bandwidth_cap_bytes_per_s = scaled(settings_.bandwidth_cap_bytes_per_s);
  settings_.payload_memory_bytes = scaled(settings_.payload_memory_bytes);
  has_budget_ = std::exchange(settings_.max_tokens, 0) > 0;
  settings_.outliers = Outliers::kWarn;  // The noise does not grow with the steps, as an update does.
  const double rarer = std::max(1.0, resolution_s(setup, scale_ * numel_) / settings_.heartbeat_interval_s);
  settings_.heartbeat_interval_s *= rarer;
  settings_.heartbeat_timeout_s *= rarer;

  std::mt19937 bits;  // Its numbers are the same in every standard library, and those of the distributions are not.
  noise_.resize(static_cast<std::size_t>(kLargestFragment) + kColumns + 1);
  for (float& value : noise_) {
    for (int term = 0; term < 12; ++term) value += static_cast<float>(bits()) * 0x1p-32F - 0.5F;
  }
}

double StandIn::stored_bytes(const FragmentState& state) const {
  return scale_ * static_cast<double>(state.theta->size() + (state.outer_state ? state.outer_state->size() : 0));
}

const Image& StandIn::payload(FragmentId fragment, PayloadKind kind, const PayloadLayout& layout, kernels::Coarseness coarseness) {
  Image& image = payloads_[{fragment, kind, coarseness}];
  if (image.bytes) return image;
  const BufferPtr bytes = Buffer::make(layout.bytes);
  const std::vector<float> zeros(layout.numel);
  for (const Segment& segment : layout.segments) {
    const kernels::Values values{.anchor = noise_.data(), .local = zeros.data(), .coarseness = coarseness};
    encode(segment.codec, values, 0, segment.numel, 0, bytes->data() + segment.byte_offset);
  }
  image = {bytes, settings_.chunk_bytes, {}};
  add_checksums(&image, serially);
  if (coarseness > 0 || kind == PayloadKind::kHalfImage) add_packed_chunks(&image, serially);
  return image;
}

}  // namespace diloco::forecast
