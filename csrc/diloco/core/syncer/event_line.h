// Helpers for the lines of the event log.
#pragma once

#include <fmt/format.h>

#include <nlohmann/json.hpp>
#include <optional>
#include <string>

#include "diloco/merge/content_sums.h"

namespace diloco::syncer_core {

inline nlohmann::json to_json(const Version& version) { return nlohmann::json::array({version.epoch, version.n}); }
inline std::string hex(std::uint64_t incarnation_or_checksum) { return fmt::format("{:016x}", incarnation_or_checksum); }

// Of the state that the line tells of, if the shell has taken them.
inline void add_sums(nlohmann::json& line, const std::optional<ContentSums>& sums) {
  if (!sums) return;
  line["theta"] = hex(sums->theta);
  if (sums->outer_state) line["outer_state"] = hex(*sums->outer_state);
}

}  // namespace diloco::syncer_core
