// Makes the status of a whole run from those of its syncer shards. The dashboard, diloco.status() and the commands all show this one.
// docs/reference/status.md summarises the rules.
#pragma once

#include <nlohmann/json_fwd.hpp>
#include <string_view>

namespace diloco::watch {

// It stands between the values in `fitted` where shards have chosen differently.
inline constexpr std::string_view kBetweenChoices = " or ";

// `answers` is an array of {index, address, error, status} of one run, in the order of the shards. A shard that did not answer has an
// error and an empty status. A single answer's status is returned as it is. Throws std::exception if no status is there, or a malformed
// one.
nlohmann::json joined_status(const nlohmann::json& answers);

}  // namespace diloco::watch
