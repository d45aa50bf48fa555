// Screening of a payload: norms, and whether all is finite. What a chunk brings is squared while the chunk is in the cache; blocks
// that lie across chunks are left for the end. The bits do not depend on how the payload was cut.
#pragma once

#include <cstdint>
#include <span>
#include <vector>

#include "diloco/merge/merge.h"

namespace diloco {

// For one thread at a time. Keeps 8 bytes and a bit for each block of kernels::kBlock elements.
class ArrivalScreen {
 public:
  explicit ArrivalScreen(const PayloadLayout& layout);
  explicit ArrivalScreen(const PartedLayout& layout);

  // The payload's bytes from `offset` on; no byte comes twice. Any order, any sizes.
  void arrived(std::uint64_t offset, std::span<const std::byte> bytes);
  // `payload`: layout.bytes bytes. Squares what has not been squared on arrival.
  ScreenResult finish(const std::byte* payload);

 private:
  void add(const Segment& segment, std::size_t norm);
  // Squares the blocks of one segment that lie in [offset, offset + bytes) as a whole and have not been.
  void square(std::size_t segment, std::uint64_t offset, std::span<const std::byte> bytes);

  struct Part {
    Segment segment;
    std::size_t first = 0;          // of the blocks of all segments
    std::uint64_t block_bytes = 0;  // of a full block
    std::uint64_t bytes = 0;
    std::size_t norm = 0;           // which of the result's it is part of
  };
  std::size_t norms_ = 0;
  std::vector<Part> parts_;
  std::vector<double> squares_;  // by block
  std::vector<bool> done_;
};

}  // namespace diloco
