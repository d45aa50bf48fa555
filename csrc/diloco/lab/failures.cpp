#include "diloco/lab/failures.h"

#include <algorithm>
#include <cmath>
#include <functional>
#include <queue>

#include <fmt/format.h>

#include "diloco/base/errors.h"
#include "diloco/sim/random.h"

namespace diloco::lab {

namespace {

constexpr TimePoint kNever = 1e300;
// A life is drawn from this long before time 0, in repair times and at most in horizons: by then as many slices are away, and
// as many come back, as ever.
constexpr double kWarmRepairs = 5.0, kWarmHorizons = 5.0;

double open_unit(sim::Stream& random) { return sim::unit(random()) + 0x1.0p-54; }  // (0, 1)

Seconds exponential(sim::Stream& random, Seconds mean) { return -mean * std::log(open_unit(random)); }

using Returns = std::priority_queue<TimePoint, std::vector<TimePoint>, std::greater<>>;

class Sampler {
 public:
  Sampler(const Failures& failures, Seconds horizon_s, std::uint64_t seed)
      : failures_(failures), horizon_(horizon_s), random_(seed) {
    out_.slices = up_ = failures.slices();
    if (failures.elastic && failures.returns) now_ = -std::min(kWarmRepairs * failures.repair.mean_s, kWarmHorizons * horizon_s);
  }

  Timeline run() {
    while (now_ < horizon_) {
      if (up_ == 0) wait_for_a_slice();
      else train();
    }
    return std::move(out_);
  }

 private:
  void spend(Doing doing, TimePoint until) {
    const TimePoint from = std::max(0.0, now_), to = std::min(until, horizon_);
    if (to > from) {
      if (doing == Doing::kTrains) {
        out_.trained_s += to - from;
        out_.work_s += (to - from) * static_cast<double>(up_) / static_cast<double>(out_.slices);
      }
      out_.spans.push_back({from, to, doing, up_});
    }
    now_ = until;
  }

  void count_failure() { out_.failures += now_ >= 0.0; }

  void take_up_what_is_back() {
    while (!returns_.empty() && returns_.top() <= now_) {
      returns_.pop();
      ++up_;
    }
  }

  void wait_for_a_slice() {
    spend(Doing::kEmpty, returns_.empty() ? kNever : returns_.top());
    take_up_what_is_back();
  }

  void train() {
    const double share = static_cast<double>(up_) / static_cast<double>(out_.slices);
    const double rate = failures_.failures_per_s() * (failures_.elastic ? share : 1.0);
    const TimePoint fails = rate > 0.0 ? now_ + exponential(random_, 1.0 / rate) : kNever;
    const TimePoint back = returns_.empty() ? kNever : returns_.top();
    spend(Doing::kTrains, std::min({fails, back, horizon_}));
    if (now_ >= horizon_) return;
    if (back <= fails) {
      spend(Doing::kGrows, now_ + failures_.upscale_s);
    } else if (!failures_.elastic) {
      count_failure();
      spend(Doing::kRestarts, now_ + failures_.restart_s);
    } else {
      count_failure();
      --up_;
      if (failures_.returns) returns_.push(now_ + exponential(random_, failures_.repair.mean_s));
      spend(Doing::kShrinks, now_ + failures_.downscale_s);
    }
    take_up_what_is_back();
  }

  const Failures& failures_;
  Seconds horizon_;
  sim::Stream random_;
  TimePoint now_ = 0.0;
  std::uint64_t up_ = 0;
  Returns returns_;
  Timeline out_;
};

}  // namespace

std::uint64_t Failures::slices() const {
  return std::max<std::uint64_t>(1, static_cast<std::uint64_t>(std::llround(chips / slice_chips)));
}

Timeline sample_timeline(const Failures& failures, Seconds horizon_s, std::uint64_t seed) {
  check(failures);
  if (!std::isfinite(horizon_s) || horizon_s <= 0.0) throw ConfigError(fmt::format("hours must be above 0, got {}", horizon_s / 3600.0));
  return Sampler(failures, horizon_s, seed).run();
}

Expected expected(const Failures& failures, Seconds horizon_s) {
  check(failures);
  const double rate = failures.failures_per_s();
  if (!failures.elastic) {
    const double share = 1.0 / (1.0 + rate * failures.restart_s);
    return {share, share};
  }
  const Seconds up = failures.returns ? failures.upscale_s : 0.0;
  double low = 0.0, high = 1.0;
  for (int i = 0; i < 60; ++i) {
    const double middle = 0.5 * (low + high);
    (1.0 / (1.0 + rate * (failures.downscale_s + up * middle)) > middle ? low : high) = middle;
  }
  const double training = low;
  const double slice_rate = rate * training / static_cast<double>(failures.slices());
  if (failures.returns) return {training, training / (1.0 + slice_rate * failures.repair.mean_s)};
  const double gone = slice_rate * horizon_s;
  return {training, training * (gone > 1e-9 ? -std::expm1(-gone) / gone : 1.0)};
}

void check(const Failures& f) {
  const auto want = [](bool ok, const char* name, const char* range, double got) {
    if (!ok) throw ConfigError(fmt::format("{} must be {}, got {}", name, range, got));
  };
  want(f.chips >= 1.0 && f.chips <= 1e9, "chips of a learner", "from 1 to 1e9", f.chips);
  want(f.slice_chips >= 1.0 && f.slice_chips <= f.chips, "chips_per_slice", "at least 1 and at most the chips of a learner",
       f.slice_chips);
  want(std::isfinite(f.mtbi_chip_s) && f.mtbi_chip_s > 0.0, "mtbi_chip_s", "above 0", f.mtbi_chip_s);
  want(std::isfinite(f.downscale_s) && f.downscale_s >= 0.0, "downscale_s", "at least 0", f.downscale_s);
  want(std::isfinite(f.upscale_s) && f.upscale_s >= 0.0, "upscale_s", "at least 0", f.upscale_s);
  want(std::isfinite(f.restart_s) && f.restart_s >= 0.0, "restart_s", "at least 0", f.restart_s);
  want(std::isfinite(f.repair.mean_s) && f.repair.mean_s > 0.0, "repair_s", "above 0", f.repair.mean_s);
}

}  // namespace diloco::lab
