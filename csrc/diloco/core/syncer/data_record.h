// How far the run has come in each dataset that it has read. It is stored with the weights (docs/reference/files.md), so it goes back and
// is taken over with them. It is a value, and calls nothing in the core.
#pragma once

#include <cstdint>
#include <list>
#include <map>
#include <nlohmann/json_fwd.hpp>
#include <optional>
#include <string>
#include <utility>
#include <vector>

#include "diloco/core/syncer/journal.h"
#include "diloco/core/syncer/read_record.h"

namespace diloco::syncer_core {

struct DataRecord {
  std::string name;
  DatasetKey key;
  SampleDigests digests;
  bool leased = false;   // It is the dataset that is leased under its name at present.
  bool local = false;    // The first site has leased it.
  bool trained = false;  // A batch has been reported, although it may not be merged.
  ReadRecord read;
  Decree decree;
  std::map<std::uint64_t, Mark> files;              // These are begun and not finished.
  std::map<std::uint64_t, std::string> file_names;  // by position, of the epoch that is open and of the one before
  using Places =
      std::map<std::pair<std::uint64_t, std::string>, Mark>;  // The key is the share, and the learner unless others can continue it.
  Places places, invited_places;
  std::list<Journal> journals;  // The oldest comes first.

  bool is_of(const Lease& request) const;
  bool is_begun() const { return trained || !read.all().empty(); }
  Journal& journal_of(Incarnation incarnation, const std::string& learner, std::uint64_t share, bool invited);
  // Counts a batch of that journal as read.
  void add(const Batch& batch, const Journal& journal);
  // Returns the places that the learner may continue from. The word of another, invited site counts only where there is no better one.
  Places places_for(const std::string& learner) const;
  // Returns how far the named file has come in an unfinished epoch. `taken` is kLastPosition at its end.
  std::optional<Mark> mark_of_file(const std::string& file) const;
  std::size_t bytes() const;  // of the states and the journals
  // Unless it is `whole`, it has only the merged positions, without their states.
  nlohmann::json to_json(bool whole) const;
  static DataRecord from_json(const nlohmann::json& row);
};

}  // namespace diloco::syncer_core
