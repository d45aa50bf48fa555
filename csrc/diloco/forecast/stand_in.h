// The small model that stands in for the real one, and its payloads. Its fragments have the real proportions, and each of its bytes
// takes as long on a link as scale() real ones. A payload is normal noise in the real codec, so the entropy coder shortens it as usual.
#pragma once

#include <cstdint>
#include <map>
#include <tuple>
#include <vector>

#include "diloco/base/settings.h"
#include "diloco/forecast/forecast.h"
#include "diloco/merge/merge.h"

namespace diloco::forecast {

constexpr const char* kTimeline = "forecast";  // A run that other sites can join has one.

class StandIn {
 public:
  explicit StandIn(const RunSetup& setup);

  const Layout& layout() const { return layout_; }
  const Settings& settings() const { return settings_; }  // of the run, with sizes that are scaled down
  bool has_budget() const { return has_budget_; }         // The simulated cores are not told of it.
  double scale() const { return scale_; }
  double window_bytes() const { return window_bytes_; }  // of a real connection
  double share_of(const PayloadLayout& fragment) const { return static_cast<double>(fragment.numel) / numel_; }
  // Returns the real bytes of a fragment's weights and outer state.
  double stored_bytes(const FragmentState& state) const;

  // Each payload is encoded only once.
  const Image& payload(FragmentId fragment, PayloadKind kind, const PayloadLayout& layout, kernels::Coarseness coarseness = 0);

 private:
  Layout layout_;
  Settings settings_;
  double scale_ = 1.0, numel_ = 0.0, window_bytes_ = 0.0;
  bool has_budget_ = false;
  std::vector<float> noise_;
  std::map<std::tuple<FragmentId, PayloadKind, kernels::Coarseness>, Image> payloads_;
};

}  // namespace diloco::forecast
