// Finds learners that train on the same batches, by the digests of their first inputs. These depend neither on a learner's speed and
// weights nor on the codec.
#pragma once

#include <cstdint>
#include <map>
#include <string>

namespace diloco::syncer_core {

class SameBatches {
 public:
  // Returns a warning for the first two learners with one digest, and otherwise "". A digest of 0 is unknown.
  std::string note(const std::string& learner, std::uint64_t digest);

 private:
  std::map<std::uint64_t, std::string> first_with_;
  bool warned_ = false;
};

}  // namespace diloco::syncer_core
