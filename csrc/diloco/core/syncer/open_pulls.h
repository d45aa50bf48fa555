// The requests for contributions that a learner has not answered in full, at most one for each fragment. It owns them and the count of
// the payload memory that they reserve, and calls nothing.
#pragma once

#include <cstdint>
#include <optional>
#include <utility>
#include <vector>

#include "diloco/base/types.h"

namespace diloco::syncer_core {

class OpenPulls {
 public:
  struct Request {
    TimePoint at = 0.0;
    Version adopted;  // by the learner at that time; the answer must not start from an earlier version
    std::uint64_t bytes = 0;
  };

  const Request* find(FragmentId p) const { return has(p) ? &*requests_[p] : nullptr; }
  bool has(FragmentId p) const { return p < requests_.size() && requests_[p]; }
  std::uint64_t reserved_bytes() const { return reserved_bytes_; }

  // The fragment must have no open request.
  void open(FragmentId p, const Request& request) {
    if (p >= requests_.size()) requests_.resize(p + 1);
    requests_[p] = request;
    reserved_bytes_ += request.bytes;
  }
  // Throws if the fragment has no open request.
  Request close(FragmentId p) {
    const Request request = std::exchange(requests_.at(p), std::nullopt).value();
    reserved_bytes_ -= request.bytes;
    return request;
  }

 private:
  std::vector<std::optional<Request>> requests_;  // by fragment
  std::uint64_t reserved_bytes_ = 0;
};

}  // namespace diloco::syncer_core
