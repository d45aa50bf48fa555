// Sends an operator's requests to a running syncer: the queries of `diloco status` and the commands of `diloco ctl`. The calls block, and
// work on any thread.
#pragma once

#include <string>
#include <utility>

#include "diloco/base/types.h"
#include "diloco/transport/keys.h"
#include "diloco/wire/control_messages.h"

namespace diloco {

// JSON text. Throws ConfigError for a malformed endpoint or key file, TransportError if the name does not resolve, nobody listens,
// or no answer comes within `timeout`.
std::string query_status(const std::string& endpoint, Seconds timeout, const KeyFiles& keys = {});

// Returns a shard's state, and the bytes of its unpacked body. Throws as query_status().
std::pair<control::ShardState, std::size_t> query_state(const std::string& endpoint, bool in_detail, Seconds timeout,
                                                        const KeyFiles& keys = {});

// Throws as give_order().
void send_site_message(const std::string& endpoint, const control::SiteMessage& message, Seconds timeout, const KeyFiles& keys = {});

// Sends a command and returns what holds now. Without an id it gets a random one; where no answer came, the same id again does
// nothing twice. Throws as query_status(), and ConfigError with the syncer's reason if it refuses.
std::string give_order(const std::string& endpoint, Ctl order, Seconds timeout, const KeyFiles& keys = {});

}  // namespace diloco
