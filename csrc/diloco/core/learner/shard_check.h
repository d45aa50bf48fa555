// Whether the shards in a learner's list are those of one run, by what each says of itself. It reads the LinkTable.
#pragma once

#include <string>

#include "diloco/core/learner/link_table.h"

namespace diloco::learner_core {

// What a learner's heartbeats say: the incarnations of all shards, or nothing unless it is connected to all of several.
std::vector<std::uint64_t> siblings_of(LinkTable& links);

// "" or why the connected shards are not of one run: the learners of one of them train with another process than this list has.
std::string foreign_shard(LinkTable& links, Seconds heartbeat_interval_s);

// "" or a warning: a connected shard has never made an outer step, while another one has made several on each of its fragments.
std::string untrained_shard(LinkTable& links);

}  // namespace diloco::learner_core
