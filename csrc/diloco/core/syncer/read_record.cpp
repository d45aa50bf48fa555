#include "diloco/core/syncer/read_record.h"

#include <cmath>

namespace diloco::syncer_core {

bool ReadRecord::take(const Lease& report, bool witness, bool early) {
  // The checkpoints of one stop differ by the last leases, which together hold about a hundredth of an epoch, or a few steps each.
  const std::uint64_t harmless = std::max(report.dataset.samples / 50, 8 * report.want);
  certain_.add(SampleSpans(report.own));
  const bool provisional = !witness && !witnessed_;
  SampleSpans read = provisional ? all() : certain_;
  const std::uint64_t before = read.samples();
  read.add(SampleSpans(report.read));
  const bool believed = witness || (provisional && early) || read.samples() - before <= harmless;
  if (believed) {
    if (witness || provisional) fill_up(read, report);
    read.keep_lowest(kMostReadSpans);
    (provisional ? provisional_ : certain_) = read;
  }
  certain_.keep_lowest(kMostReadSpans);
  if (witness && (!report.read.empty() || report.tokens > 0)) {  // Otherwise it knows nothing about the past.
    witnessed_ = true;
    if (report.connected > 0 || report.tokens > 0) tokens_before_ = 0;
    provisional_ = {};
  }
  return believed;
}

SampleSpans ReadRecord::all() const {
  SampleSpans both = certain_;
  both.add(provisional_);
  both.keep_lowest(kMostReadSpans);
  return both;
}

// If the learner remembers no earlier reply, the run's tokens tell how much was read, since the lowest positions go first.
void ReadRecord::fill_up(SampleSpans& read, const Lease& report) const {
  if (report.connected > 0 || report.tokens <= 0) return;
  const double samples = std::round(static_cast<double>(tokens_before_) / report.tokens);
  const auto trained = static_cast<std::uint64_t>(std::min(samples, static_cast<double>(kLastPosition) / 2));
  read.add(read.lowest_missing(trained - std::min(trained, read.samples())));
}

}  // namespace diloco::syncer_core
