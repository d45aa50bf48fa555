// Writes a site's copy of the global weights as a state directory, from which the site can take its run over or replace a lost shard.
#pragma once

#include <cstdint>
#include <functional>
#include <map>
#include <set>
#include <span>
#include <string>
#include <vector>

#include "diloco/base/shard.h"
#include "diloco/core/saved_run.h"

namespace diloco {

// An outline is the run's model in a form that can be stored, which is a manifest without files.
std::string outline_of(const Welcome& run);
// Throws StorageError if it is damaged, and ConfigError if it is of a newer format.
RunModel model_in(const std::string& outline);

struct InheritedRun {
  RunModel model;
  std::map<std::string, std::string> settings;
  std::vector<Version> versions;  // by fragment
  Clock clock = 0;
  std::map<std::string, std::uint64_t> trained;  // tokens by learner id, or under "" where that is not known
  std::string data = {};                         // as in SavedRun
};

// Gives all values of a tensor. They must stay valid until the next call.
using ValuesOf = std::function<std::span<const float>(const TensorSpec&)>;

// Fills an empty directory. The outer optimizer starts afresh, and its state takes no room. Throws StorageError.
void store_copy(const std::string& directory, const InheritedRun& run, const ValuesOf& values_of);

// Stores the weights of a copy as those of a shard whose host is lost. The outer optimizer starts afresh, and the counts of tokens and
// the write-offs are those that shard 0 has stored in the same directory. Throws StorageError.
void store_lost_shard(const std::string& directory, Shard shard, const std::string& copy);

// The fewest settings with which a syncer has `all` of these values, and whose preset chooses those that are `fitted` and no others.
std::map<std::string, std::string> chosen_settings(const std::map<std::string, std::string>& all, const std::set<std::string>& fitted);

}  // namespace diloco
