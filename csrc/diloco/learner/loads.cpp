#include "diloco/learner/loads.h"

#include <algorithm>

namespace diloco {
namespace {

// A few elements can take more room encoded than as f32, but never more than a block does as f32.
std::uint64_t room_of(const DeviceItem& item, std::uint64_t first, std::uint64_t count) {
  const std::uint64_t sent = item.sent ? Covering(*item.sent, first, count).bytes : 0;
  return slab_room(std::max({count * sizeof(float), Covering(item.piece, first, count).bytes, sent}));
}

}  // namespace

std::vector<Stretch> Load::stretches() const {
  std::vector<Stretch> all;
  all.reserve(parts.size());
  for (const Part& part : parts) all.push_back({part.item.piece.tensor, part.item.piece.first + part.first, part.count, part.offset});
  return all;
}

std::vector<Load::Part> Load::runs() const {
  std::vector<Part> all;
  for (const Part& part : parts) {
    for (std::uint64_t at = 0; at < part.count; at += kRunElements) {
      all.push_back({part.item, part.first + at, std::min(kRunElements, part.count - at), part.offset + at});
    }
  }
  return all;
}

// A piece is cut only at multiples of kernels::kBlock, where every codec can begin anew.
std::vector<Load> loads_of(const std::vector<DeviceItem>& items, std::uint64_t slab_elements) {
  std::vector<Load> loads;
  for (const DeviceItem& item : items) {
    for (std::uint64_t first = 0; first < item.piece.numel;) {
      const std::uint64_t rest = item.piece.numel - first, least = room_of(item, first, std::min(rest, kernels::kBlock));
      if (loads.empty() || slab_elements - loads.back().elements < least) loads.emplace_back();
      Load& load = loads.back();
      const std::uint64_t room = slab_elements - load.elements;
      const std::uint64_t count = rest <= room ? rest : room / kernels::kBlock * kernels::kBlock;
      load.parts.push_back({item, first, count, load.elements});
      load.elements += room_of(item, first, count);
      first += count;
    }
  }
  return loads;
}

}  // namespace diloco
