// Asks other syncer shards for their status over HTTP.
#pragma once

#include <vector>

#include "diloco/transport/endpoint.h"
#include "diloco/watch/run_state.h"

namespace diloco::watch {

constexpr const char* kStatusPath = "/status.json";

// Asks all at once, and blocks for at most two seconds plus the time to resolve their names. The answers are in the same order.
std::vector<ShardAnswer> fetch_statuses(const std::vector<Endpoint>& shards);

}  // namespace diloco::watch
