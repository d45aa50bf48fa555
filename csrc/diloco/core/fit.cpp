#include "diloco/core/fit.h"

#include <fmt/format.h>

#include <algorithm>
#include <cmath>

#include "diloco/fragment/plan.h"

namespace diloco {
namespace {

constexpr double kFitMargin = 1.25;      // by which a measurement must pass a limit to undo a choice
constexpr double kNarrowBeyond = 2.0;    // times sync_every; up to there a longer interval costs less loss than fewer bits
constexpr std::size_t kFewLearners = 8;  // more of them make the batch of an outer step needlessly large
constexpr double kMemorySteps = 24.0;    // the mean age of the updates in the outer momentum
constexpr double kLeastMomentum = 0.25, kMostMomentum = 0.75;
constexpr double kOrthogonalGain = 1.4;      // such updates are nearly isotropic already, so the merge hardly shortens them
constexpr double kOrthogonalMomentum = 0.5;  // and they carry a long momentum of their own

double to_hundredths(double value) { return std::round(100.0 * value) / 100.0; }

bool measures_run(const Settings& settings) { return settings.fit && settings.mode == Mode::kDecoupled && settings.grace == Grace::kAuto; }

bool has_tuned_step(const Settings& settings) {
  return settings.merge == MergeKind::kIso && settings.outer_optimizer == OuterKind::kNesterov;
}

}  // namespace

bool is_fitted(const Settings& settings, const std::string& name) {
  if (!measures_run(settings) || settings.given.contains(name)) return false;
  if (name == "wire_dtype") return settings.adopt == Adopt::kRebase || settings.error_feedback;
  if (name == "downlink_dtype") return true;
  if (!has_tuned_step(settings)) return false;
  return name == "sync_every" || name == "outer_lr" || name == "outer_momentum" || name == "iso_gain";
}

bool extrapolates(const Settings& settings) {
  return settings.trust_radius > 0.0 && settings.trigger == Trigger::kDue && settings.iso_floor > 0.0 &&
         !settings.given.contains("iso_floor") && is_fitted(settings, "outer_lr") && is_fitted(settings, "outer_momentum") &&
         is_fitted(settings, "iso_gain");
}

double long_round_factor(const Settings& settings, const RunTraits& run, std::uint64_t steps) {
  constexpr double kLongestTuned = 72.0;
  const double usual = std::max({kLongestTuned, static_cast<double>(settings.sync_every), run.up_steps, run.down_steps, run.merge_steps});
  const double times = static_cast<double>(steps) / usual;
  return times > 2.0 && measures_run(settings) && has_tuned_step(settings) ? 1.0 / std::sqrt(times) : 1.0;
}

RunTraits SteadyTraits::next(RunTraits run, TimePoint now) {
  if (run.learners >= complete_.learners)
    short_since_.reset();
  else if (!short_since_)
    short_since_ = now;
  if (!short_since_ || now >= *short_since_ + kRestartS) {
    short_since_.reset();
    return complete_ = run;
  }
  run.learners = complete_.learners;
  run.orthogonal = complete_.orthogonal;
  return run;
}

Fit Fit::of(const Settings& settings) {
  return {.sync_every = settings.sync_every,
          .interval = static_cast<double>(settings.sync_every),
          .outer_lr = settings.outer_lr,
          .outer_momentum = settings.outer_momentum,
          .iso_gain = settings.iso_gain};
}

Fit Fit::next(const Settings& settings, const RunTraits& run) const {
  Fit fit = of(settings);
  const double too_slow = kNarrowBeyond * settings.sync_every;
  fit.narrow_up = is_fitted(settings, "wire_dtype") && !run.has_16_bits && run.up_steps * (narrow_up ? kFitMargin : 1.0) > too_slow;
  fit.narrow_down = is_fitted(settings, "downlink_dtype") && run.down_steps * (narrow_down ? kFitMargin : 1.0) > too_slow;

  fit.many =
      static_cast<double>(run.learners) * (many ? kFitMargin : 1.0) > kFewLearners || (run.pretrains && run.learners == kFewLearners);
  const std::uint32_t half = settings.sync_every / 2;
  const bool room = std::max({run.up_steps, run.down_steps, run.merge_steps}) * (sync_every == half ? 1.0 : kFitMargin) <= half;
  if (is_fitted(settings, "sync_every") && (fit.many || run.orthogonal) && room) fit.sync_every = half;

  fit.interval = fit.sync_every;
  if (fit.sync_every == sync_every && run.interval > kFitMargin * sync_every) {
    fit.interval = std::max(run.interval / interval, interval / run.interval) > kFitMargin ? run.interval : interval;
  }
  if (is_fitted(settings, "outer_momentum")) {
    const double most = fit.many ? kMostMomentum : run.orthogonal ? kOrthogonalMomentum : settings.outer_momentum;
    fit.outer_momentum = to_hundredths(std::max(kLeastMomentum, std::min(kMemorySteps / (kMemorySteps + fit.interval), most)));
  }
  // Nesterov moves by lr * (1 + momentum) times a new update at once. That length decides whether it overshoots, so it is kept.
  if (is_fitted(settings, "outer_lr")) {
    fit.outer_lr = to_hundredths(settings.outer_lr * (1.0 + settings.outer_momentum) / (1.0 + fit.outer_momentum));
  }
  if (is_fitted(settings, "iso_gain") && run.orthogonal) fit.iso_gain = kOrthogonalGain;
  return fit;
}

std::map<std::string, std::string> Fit::to_map(const Settings& settings) const {
  const std::string& narrow = codec_names()[static_cast<std::size_t>(kNarrowCodec)];
  std::map<std::string, std::string> values = {
      {"sync_every", fmt::to_string(sync_every)},
      {"wire_dtype", narrow_up ? narrow : settings.get("wire_dtype")},
      {"downlink_dtype", narrow_down ? narrow : settings.get("downlink_dtype")},
      {"outer_lr", fmt::to_string(outer_lr)},
      {"outer_momentum", fmt::to_string(outer_momentum)},
      {"iso_gain", fmt::to_string(iso_gain)},
  };
  std::erase_if(values, [&](const auto& entry) { return !is_fitted(settings, entry.first); });
  return values;
}

}  // namespace diloco
