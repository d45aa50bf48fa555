#include "diloco/core/retired_rows.h"

#include <algorithm>

#include "diloco/core/run_progress.h"

namespace diloco {
namespace {

struct TrainedSums {
  explicit TrainedSums(const TrainedTable& table) {
    for (const auto& [incarnation, row] : table) add(row.learner, row.tokens);
  }
  void add(const std::string& learner, std::uint64_t tokens) {
    all.add(tokens);
    by_learner[learner].add(tokens);
  }

  RunProgress all;
  std::map<std::string, RunProgress> by_learner;
};

}  // namespace

// Retiring changes no table's sum. So whatever a sum has beyond all the incarnations that are still named anywhere is retired.
JoinedTrained join_trained(const std::vector<const TrainedTable*>& tables) {
  JoinedTrained joined;
  TrainedSums most{TrainedTable{}};
  for (const TrainedTable* table : tables) {
    for (const auto& [incarnation, row] : *table) {
      if (!is_retired_row(incarnation) && row.tokens > 0 && row.tokens > joined.named[incarnation].tokens) joined.named[incarnation] = row;
    }
    const TrainedSums sums(*table);
    most.all.raise_to(sums.all);
    for (const auto& [learner, sum] : sums.by_learner) most.by_learner[learner].raise_to(sum);
  }
  TrainedSums counted(joined.named);
  const auto retire_rest = [&](const std::string& learner, RunProgress sum, RunProgress known) {
    if (sum.tokens <= known.tokens) return;
    joined.retired[learner] = sum.tokens - known.tokens;
    counted.all.add(sum.tokens - known.tokens);
  };
  for (const auto& [learner, sum] : most.by_learner) {
    if (!learner.empty()) retire_rest(learner, sum, counted.by_learner[learner]);
  }
  retire_rest("", most.all, counted.all);
  joined.tokens = counted.all.tokens;
  return joined;
}

}  // namespace diloco
