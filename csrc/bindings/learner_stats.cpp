// Converts what a learner core reports, for the real learners of diloco._C and the virtual ones of diloco._C_lab.
#include "bindings.h"

namespace diloco::bindings {

std::tuple<double, double, double, double> to_tuple(const InnerScale& scale) {
  return {scale.rate, scale.momentum_power, scale.variance_power, scale.room};
}

py::dict to_dict(const LearnerStats& stats) {
  py::list versions;
  for (const Version& version : stats.versions) versions.append(py::make_tuple(version.epoch, version.n));
  py::dict out;
  out["state"] = stats.state;
  out["trouble"] = stats.trouble;
  out["epoch"] = stats.epoch;
  out["steps"] = stats.steps;
  out["tokens"] = stats.tokens;
  out["clock"] = stats.clock;
  out["run_clock"] = stats.run_clock;
  out["run_tokens"] = stats.run_tokens;
  out["adoptions"] = stats.adoptions;
  out["contributions_sent"] = stats.contributions_sent;
  out["contributions_merged"] = stats.contributions_merged;
  out["reconnects"] = stats.reconnects;
  out["tokens_merged"] = stats.tokens_merged;
  out["tokens_outstanding"] = stats.tokens_outstanding;
  out["tokens_absent"] = stats.tokens_absent;
  out["discarded"] = stats.discarded;
  out["staged_bytes"] = stats.staged_bytes;
  out["residual_bytes"] = stats.residual_bytes;
  out["sent_image_bytes"] = stats.sent_image_bytes;
  out["arriving_bytes"] = stats.arriving_bytes;
  out["versions"] = versions;
  return out;
}

}  // namespace diloco::bindings
