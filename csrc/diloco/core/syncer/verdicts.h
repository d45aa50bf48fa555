// Refuses contributions, counts the refusals, and ejects learners that keep sending bad ones. It owns the counts and the list of ejected
// learners, and calls no component.
#pragma once

#include <cstdint>
#include <map>
#include <optional>
#include <string>

#include "diloco/core/syncer/component.h"

namespace diloco::syncer_core {

class Verdicts : Component {
 public:
  explicit Verdicts(const Component& base) : Component(base) {}

  // Refuses a contribution and tells its learner. For any reason but kStale, the learner must return to the global weights, and may be
  // ejected.
  void refuse(const Contribution& contribution, DiscardReason reason, const std::string& text, const std::string& cause = {});
  void refuse_stale(const Contribution& contribution, const std::string& text) { refuse(contribution, DiscardReason::kStale, text); }
  // Refuses the contribution in this learner's mailbox as stale, if there is one.
  void refuse_held(Account& account, FragmentId p, const std::string& text);
  // Refuses the contribution in this learner's mailbox as an outlier. That ejects nobody, so the learner is merged again as soon as its
  // contributions are sound.
  void refuse_outlier(Account& account, FragmentId p, const std::string& text);
  // Ends a session, drops its contributions, and bars that incarnation from returning.
  void expel(const Session& session, const Reject& reject, const std::string& why_it_left);
  // Returns for how much longer this learner id is barred after an ejection, if it is.
  std::optional<Seconds> barred_for(const std::string& learner);
  // Expels a learner whose loss shows that it is broken, and bars its id until it is readmitted. A restart would not mend its data.
  void expel_broken(const Session& session, const std::string& why);
  std::optional<std::string> why_broken(const std::string& learner) const;
  bool readmit(const std::string& learner) { return ejected_.erase(learner) + broken_.erase(learner) > 0; }
  const std::map<std::string, TimePoint>& ejected() const { return ejected_; }
  const std::map<std::string, std::uint64_t>& refusals() const { return refusals_; }
  const auto& last_refused() const { return last_refused_; }

 private:
  Session* send_verdict(const Contribution& contribution, DiscardReason reason, const std::string& text, const std::string& cause);

  std::map<std::string, TimePoint> ejected_;       // until when each ejected learner id is barred
  std::map<std::string, std::string> broken_;      // why each of these ids is barred
  std::map<std::string, std::uint64_t> refusals_;  // of contributions, by cause
  // By learner, the run's tokens at its last refusal and the cause. Work that is only stale does not count.
  std::map<std::string, std::pair<std::uint64_t, std::string>> last_refused_;
};

}  // namespace diloco::syncer_core
