// One line of the event log. Private to core/syncer_*.cpp: the only place that adds the time.
#pragma once

#include <fmt/format.h>
#include <nlohmann/json.hpp>

#include "diloco/core/syncer_impl.h"

namespace diloco {

template <class J>
void SyncerCore::Impl::record(J&& line) {
  line["t"] = now - started;
  actions.push_back(Record{line.dump()});
}

inline nlohmann::json to_json(const Version& version) { return nlohmann::json::array({version.epoch, version.n}); }
inline std::string hex(std::uint64_t incarnation_or_checksum) { return fmt::format("{:016x}", incarnation_or_checksum); }

// Of the state that the line tells of, if the shell has taken them.
inline void add_sums(nlohmann::json& line, const std::optional<ContentSums>& sums) {
  if (!sums) return;
  line["theta"] = hex(sums->theta);
  if (sums->outer_state) line["outer_state"] = hex(*sums->outer_state);
}

}  // namespace diloco
