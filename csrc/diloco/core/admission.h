// Which learner the holder of a key may say he is.
#pragma once

#include <string_view>

namespace diloco {

constexpr std::string_view kOperator = "@operator";  // in place of an id: asks and gives orders, and is no learner

// `ids` as in the syncer's allow-list: one id, or the beginning of some with a * behind it. "": no keys, anybody is anybody.
inline bool may_be(std::string_view ids, std::string_view learner_id) {
  if (ids.empty()) return true;
  if (ids == kOperator) return false;
  return ids.back() == '*' ? learner_id.starts_with(ids.substr(0, ids.size() - 1)) : ids == learner_id;
}

}  // namespace diloco
