// The anchors of replicas that split the work on one host, in memory that all of them map. Each rank writes its own rows, and any rank
// reads whole tensors without the help of the others, also after they have ended.
//
// A rank reads between two of its boundaries, while the others may be a boundary ahead or behind. So all writes of a boundary lie
// between two meetings of all ranks: no rank writes before every rank has come to that boundary, and none reads before all have written.
#pragma once

#include <atomic>
#include <cstdint>
#include <functional>
#include <memory>
#include <span>
#include <string>
#include <vector>

#include "diloco/base/descriptor.h"
#include "diloco/base/types.h"

namespace diloco {

class SharedAnchors {
 public:
  struct Tensor {
    std::uint64_t numel = 0, first_own = 0;
  };

  // Rank 0 creates the memory, and the others open it by its address(). Throws ConfigError if that fails, as it does on another host.
  // `timeout_s` bounds every meeting.
  SharedAnchors(const std::vector<Tensor>& tensors, std::uint32_t rank, std::uint32_t ranks, Seconds timeout_s, std::string address);

  const std::string& address() const { return address_; }
  std::span<std::byte> memory() const { return {static_cast<std::byte*>(memory_.get()), bytes_}; }  // it begins a page
  float* own(std::uint32_t tensor) const { return whole_[tensor].data() + first_own_[tensor]; }
  // Throws TransportError if the ranks have begun to write and have not ended.
  std::span<const float> whole(std::uint32_t tensor) const;

  // The two meetings, on one thread at a time. They throw TransportError if a rank has left or is late, and pass on what `interrupted`
  // throws. A meeting that fails on one rank fails on all, and so do all later ones.
  void begin_writing(const std::function<void()>& interrupted);
  void end_writing();
  // This rank comes to no further meeting. The end of its process has the same effect.
  void leave();

 private:
  void create(std::size_t bytes);
  void open();
  void meet(const std::function<void()>& interrupted);
  bool call_off();  // false if all ranks have come to the current meeting after all
  void expect_ranks(TimePoint deadline) const;
  bool writing() const { return met_ % 2 == 1; }
  std::uint64_t complete_at() const { return (met_ + 1) * ranks_; }
  std::atomic_ref<std::uint64_t> arrivals() const { return std::atomic_ref(*static_cast<std::uint64_t*>(memory_.get())); }

  const std::uint32_t rank_, ranks_;
  const Seconds timeout_s_;
  std::string address_;
  Descriptor file_;  // each rank holds a lock on the byte of its number, which the kernel releases when its process ends
  std::shared_ptr<void> memory_;
  std::size_t bytes_ = 0;
  std::vector<std::span<float>> whole_;
  std::vector<std::uint64_t> first_own_;
  std::atomic<std::uint64_t> met_ = 0;
};

}  // namespace diloco
