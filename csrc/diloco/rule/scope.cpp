#include "diloco/rule/scope.h"

namespace diloco::rule {
namespace {

bool measures_run(const Settings& settings) { return settings.fit && settings.mode == Mode::kDecoupled && settings.grace == Grace::kAuto; }

}  // namespace

bool is_fitted(const Settings& settings, const std::string& name) {
  if (!measures_run(settings) || settings.given.contains(name)) return false;
  const auto is_presets_int4 = [&](const char* codec, WireDtype dtype) {
    return dtype == WireDtype::kInt4 && !settings.given.contains(codec);
  };
  if (name == "wire_bits")
    return is_presets_int4("wire_dtype", settings.wire_dtype) && (settings.adopt == Adopt::kRebase || settings.error_feedback);
  if (name == "downlink_bits") return is_presets_int4("downlink_dtype", settings.downlink_dtype);
  return adapts(settings) && (name == "sync_every" || name == "outer_lr" || name == "outer_momentum" || name == "iso_gain");
}

bool adapts(const Settings& settings) {
  return measures_run(settings) && settings.merge == MergeKind::kIso && settings.outer_optimizer == OuterKind::kNesterov &&
         settings.trigger == Trigger::kDue;
}

// A stored run keeps its floor, so another one than the preset's may have been set in an earlier launch.
bool chooses_floor(const Settings& settings) {
  static const double kOfPreset = Settings::from_map({{"preset", "auto"}}).iso_floor;
  return adapts(settings) && !settings.given.contains("iso_floor") && settings.iso_floor == kOfPreset;
}

bool chooses_gains(const Settings& settings) {
  return chooses_floor(settings) && is_fitted(settings, "outer_lr") && is_fitted(settings, "iso_gain");
}

bool scales_inner(const Settings& settings) { return settings.scale_inner && adapts(settings); }

}  // namespace diloco::rule
