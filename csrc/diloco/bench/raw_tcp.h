// Two ends of one TCP connection over loopback. Private to the yardsticks.
#pragma once

#include <cstddef>
#include <cstdint>
#include <span>

#include "diloco/base/descriptor.h"
#include "diloco/base/types.h"

namespace diloco::bench {

constexpr std::size_t kPiece = 1 << 20;  // bytes of one system call
constexpr Seconds kPatience = 60.0;      // then something hangs, and it is said instead

BufferPtr filled(std::uint64_t bytes);  // with what is not zero: memory that was never written is one page of zeros

// Throws TransportError, as both calls do. An end belongs to one thread at a time.
class RawTcp {
 public:
  RawTcp();

  int end(int which) const { return ends_[which].get(); }

 private:
  Descriptor ends_[2];
};
void send_all(int end, std::span<const std::byte> bytes);
void receive_all(int end, std::span<std::byte> bytes);

}  // namespace diloco::bench
