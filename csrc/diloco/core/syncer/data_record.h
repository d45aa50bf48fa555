// How far the run has come in each dataset that it has read. It is stored with the weights (docs/reference/files.md), so it goes back and
// is taken over with them. It is a value, and calls nothing in the core.
#pragma once

#include <cstdint>
#include <map>
#include <nlohmann/json_fwd.hpp>
#include <string>
#include <utility>
#include <vector>

#include "diloco/core/syncer/read_record.h"

namespace diloco::syncer_core {

// A random field has zeros, and a rare augmentation changes few samples. So a field differs only if half of its samples do.
bool digests_agree(const SampleDigests& a, const SampleDigests& b);

struct DataRecord {
  std::string name;
  DatasetKey key;
  SampleDigests digests;
  bool leased = false;  // It is the dataset that is leased under its name at present.
  bool local = false;   // The first site has leased it.
  ReadRecord read;
  std::map<std::uint64_t, Mark> files;                           // These are begun and not finished.
  std::map<std::pair<std::uint64_t, std::string>, Mark> places;  // The key is the share, and the learner unless others can continue it.

  bool is_of(const Lease& request) const;
  bool is_begun() const;
  // Without `room`, it keeps no new state.
  void take_marks(const Lease& report, const std::string& learner, bool room);
  std::size_t state_bytes() const;
  nlohmann::json to_json(bool with_states) const;
};

std::string encode_data_records(const std::vector<const DataRecord*>& records);
// Throws ConfigError.
std::vector<DataRecord> decode_data_records(const std::string& text);

}  // namespace diloco::syncer_core
