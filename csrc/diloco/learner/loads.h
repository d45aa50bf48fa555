// How the pieces of a payload are divided among the slabs of a device's ring.
#pragma once

#include <cstdint>
#include <optional>
#include <vector>

#include "diloco/learner/device_slabs.h"
#include "diloco/learner/pieces.h"

namespace diloco {

struct DeviceItem {
  Piece piece;
  std::optional<Piece> sent;  // adoption: the same elements in the contribution that was merged
  float* anchor = nullptr;    // of the piece's first element
};

// What one slab carries. The encoded form of its parts fits into as many elements, with each part at a multiple of kLoadAlignment.
struct Load {
  struct Part {
    DeviceItem item;
    std::uint64_t first = 0, count = 0, offset = 0;  // in the piece, and in the slab
    float* anchor() const { return item.anchor + first; }
  };
  std::vector<Part> parts;
  std::uint64_t elements = 0;

  std::vector<Stretch> stretches() const;
  std::vector<Part> runs() const;  // the same elements, divided for the host's threads
};

inline constexpr std::uint64_t kLoadAlignment = 16;  // elements, so that the device reads and writes whole vectors

// The elements of a slab that so many bytes take.
constexpr std::uint64_t slab_room(std::uint64_t bytes) {
  return (bytes + kLoadAlignment * sizeof(float) - 1) / (kLoadAlignment * sizeof(float)) * kLoadAlignment;
}

std::vector<Load> loads_of(const std::vector<DeviceItem>& items, std::uint64_t slab_elements);

}  // namespace diloco
