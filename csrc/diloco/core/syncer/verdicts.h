// Refuses contributions, counts them, and sends learners away that keep bringing bad ones. It owns the counts and the list of ejected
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

  // For any reason but kStale, the learner is told to take the global weights again.
  void refuse(const Contribution& contribution, DiscardReason reason, const std::string& text, const std::string& cause = {});
  void refuse_stale(const Contribution& contribution, const std::string& text) { refuse(contribution, DiscardReason::kStale, text); }
  void refuse_held(Account& account, FragmentId p, const std::string& text);
  // Of what is held. Outliers eject nobody: their learner is merged again as soon as its contributions are sound.
  void refuse_outlier(Account& account, FragmentId p, const std::string& text);
  void expel(const Session& session, const Reject& reject, const std::string& why_it_left);
  std::optional<Seconds> keeps_out(const std::string& learner);
  bool readmit(const std::string& learner) { return sent_away_.erase(learner) > 0; }
  const std::map<std::string, TimePoint>& sent_away() const { return sent_away_; }
  const std::map<std::string, std::uint64_t>& refusals() const { return refusals_; }
  const auto& last_refused() const { return last_refused_; }

 private:
  Session* tell(const Contribution& contribution, DiscardReason reason, const std::string& text, const std::string& cause);

  std::map<std::string, TimePoint> sent_away_;     // learner ids that nobody may join under yet, and until when
  std::map<std::string, std::uint64_t> refusals_;  // of contributions, by cause
  // By learner, the run's tokens at its last refusal and the cause. Work that is only stale does not count.
  std::map<std::string, std::pair<std::uint64_t, std::string>> last_refused_;
};

}  // namespace diloco::syncer_core
