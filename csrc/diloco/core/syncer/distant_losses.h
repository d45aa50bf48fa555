// Finds a learner whose training loss is far from the others', as with a wrong tokenizer. Its updates may look like any others.
#pragma once

#include <cstdint>
#include <deque>
#include <map>
#include <optional>
#include <set>
#include <string>

namespace diloco::syncer_core {

// A loss may be noisy, negative or near zero, so the test assumes no distribution: all recent reports of one learner must lie clearly
// beyond all that the others have made meanwhile, and be so many that chance does not explain it.
class DistantLosses {
 public:
  struct Finding {
    double loss = 0.0, of_others = 0.0;  // means of the reports that were compared
  };

  // Takes a learner's last report, which may be the same as before. Each learner is found at most once.
  std::optional<Finding> note(const std::string& learner, double loss);
  // Returns a finding if its last reports were all several times the losses of most learners, for longer than a spike lasts. Call it after
  // note(), with the learner's count of steps. The next finding needs as many reports again.
  std::optional<Finding> stays_far_above(const std::string& learner, std::uint64_t steps);

 private:
  struct Report {
    double loss = 0.0;
    std::uint64_t number = 0;  // in the order of arrival
  };

  struct Streak {
    std::uint64_t last_report = 0, reports = 0, from_step = 0;
  };

  std::optional<double> majority_far_below(const std::string& learner) const;
  std::optional<Finding> compare(const std::string& learner, double sign) const;

  std::map<std::string, std::deque<Report>> reports_;
  std::map<std::string, Streak> streaks_;
  std::set<std::string> found_;
  std::uint64_t count_ = 0;
};

}  // namespace diloco::syncer_core
