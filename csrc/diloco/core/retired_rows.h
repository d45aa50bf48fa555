// The rows that stand for retired incarnations in a MergedTable and a TrainedTable. They have reserved numbers in place of an incarnation,
// so whoever only sums a table need not know them.
#pragma once

#include <cstdint>
#include <map>
#include <string>
#include <vector>

#include "diloco/core/saved_run.h"

namespace diloco {

// A MergedTable has all their tokens in this row. A TrainedTable has a row for each learner id, with the numbers after it.
constexpr Incarnation kRetiredRow = 0x7265'7469'7265'0000;
constexpr bool is_retired_row(Incarnation row) { return row >> 16 == kRetiredRow >> 16; }

// What several tables of one run say together. One may still name an incarnation that another has retired, and it counts once.
struct JoinedTrained {
  TrainedTable named;
  std::map<std::string, std::uint64_t> retired;  // tokens by learner id, or under "" where that is not known
  std::uint64_t tokens = 0;                      // of both
};
JoinedTrained join_trained(const std::vector<const TrainedTable*>& tables);

}  // namespace diloco
