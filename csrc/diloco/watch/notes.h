// The sentences of the dashboard about the run's data, and about what sets its learners apart.
#pragma once

#include <map>
#include <string>
#include <vector>

#include "diloco/watch/run_state.h"

namespace diloco::watch {

// It takes the `data` of a status as JSON text, and says how much of the newest datasets has been read.
std::vector<std::string> data_notes(const std::string& records);

class LearnerDifferences {
 public:
  void update(const RunState& run);
  std::vector<std::string> notes(const RunState& run) const;

 private:
  struct Loss {
    double mean = 0.0, noise = 0.0, last = 0.0;  // The noise is the usual change between two reports.
    int reports = 0;
  };

  std::vector<std::string> far_losses() const;

  std::map<std::string, Loss> losses_;  // The key is the learner id.
};

}  // namespace diloco::watch
