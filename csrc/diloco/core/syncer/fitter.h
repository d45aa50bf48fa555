// Measures the run, applies the rule of core/fit.h about once per sync, and records every change. It owns the values in force, writes the
// interval and the codecs into the FragmentTable, and reads the Pacer and the SyncRate. Its Extrapolator adapts each round.
#pragma once

#include <map>
#include <nlohmann/json_fwd.hpp>
#include <optional>
#include <string>

#include "diloco/core/fit.h"
#include "diloco/core/syncer/extrapolator.h"
#include "diloco/core/syncer/pacer.h"

namespace diloco::syncer_core {

class Fitter : Component {
 public:
  Fitter(const Component& base, Pacer& pacer, const SyncRate& rate) : Component(base), pacer_(pacer), rate_(rate) {}

  // Sets the interval of the early phase, before any round opens at this clock.
  void follow(Clock clock);
  void before_round(FragmentId p);
  void apply_to(MergeJob& job, Round& round);
  // Adds to the event of a merge where it differed from the settings, so that it can be replayed.
  void describe(const Round& round, nlohmann::json& line) const;
  std::optional<double> extrapolation() const { return extrapolator_.factor(); }
  bool has_16_bits() const;
  std::map<std::string, std::string> values() const { return fit_.to_map(settings()); }

 private:
  RunTraits measure();
  void choose();
  std::size_t learners_of_last_step(const Round& round);
  bool is_alone(const Round& round, std::size_t sharing);
  bool has_mask(FragmentId p);

  Pacer& pacer_;
  const SyncRate& rate_;
  Extrapolator extrapolator_{*this};
  Clock followed_ = 0;
  SteadyTraits steady_;
  RunTraits run_;
  Fit fit_ = Fit::of(settings());
  std::map<std::string, std::string> recorded_;
  std::size_t rounds_left_ = 0;  // until the run is measured again
  std::map<FragmentId, std::size_t> sharing_last_step_;
  bool said_mask_ = false;
};

}  // namespace diloco::syncer_core
