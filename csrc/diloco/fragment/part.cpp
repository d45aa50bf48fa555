#include "diloco/fragment/part.h"

#include <fmt/format.h>

#include <algorithm>
#include <cstring>
#include <map>
#include <unordered_map>

#include "diloco/base/errors.h"
#include "diloco/kernels/kernels.h"

namespace diloco {
namespace {

bool inside(const Box& box, const TensorSpec& tensor) {
  const std::size_t dims = tensor.shape.size();
  if (box.absent) return box.offset.empty() && box.shape.empty();
  if (box.offset.size() != dims || box.shape.size() != dims) return false;
  for (std::size_t d = 0; d < dims; ++d) {
    if (box.offset[d] < 0 || box.shape[d] < 0 || box.shape[d] > tensor.shape[d] ||
        box.offset[d] > tensor.shape[d] - box.shape[d]) {
      return false;
    }
  }
  return true;
}

bool share(const Box& a, const Box& b) {
  for (std::size_t d = 0; d < a.shape.size(); ++d) {
    if (a.offset[d] + a.shape[d] <= b.offset[d] || b.offset[d] + b.shape[d] <= a.offset[d]) return false;
  }
  return true;
}

std::string text(const Box& box) { return fmt::format("{} at {}", shape_text(box.shape), shape_text(box.offset)); }

// Boxes of one tensor: distinct ones share nothing and have all its elements.
std::string tensor_fault(const TensorSpec& tensor, std::size_t index, const std::vector<Part>& parts) {
  std::vector<std::pair<const Box*, std::size_t>> boxes;
  for (std::size_t part = 0; part < parts.size(); ++part) {
    const Box& box = parts[part][index];
    if (!inside(box, tensor)) {
      return fmt::format("part {} holds {} of parameter '{}', which is {}", part, text(box), tensor.name,
                         shape_text(tensor.shape));
    }
    if (box.numel() > 0) boxes.emplace_back(&box, part);
  }
  std::sort(boxes.begin(), boxes.end(), [](const auto& a, const auto& b) {
    return std::tie(a.first->offset, a.first->shape, a.second) < std::tie(b.first->offset, b.first->shape, b.second);
  });
  std::uint64_t covered = 0;
  for (std::size_t i = 0; i < boxes.size(); ++i) {
    const Box& box = *boxes[i].first;
    if (i > 0 && *boxes[i - 1].first == box) continue;
    covered += box.numel();
    for (std::size_t j = i + 1; j < boxes.size(); ++j) {
      const Box& other = *boxes[j].first;
      if (!box.shape.empty() && other.offset[0] >= box.offset[0] + box.shape[0]) break;
      if (other == box || !share(box, other)) continue;
      return fmt::format("parameter '{}': parts {} and {} hold {} and {}, which overlap without being equal", tensor.name,
                         boxes[i].second, boxes[j].second, text(box), text(other));
    }
  }
  if (covered == tensor.numel()) return {};
  return fmt::format("parameter '{}': the parts hold {} of its {} elements", tensor.name, covered, tensor.numel());
}

}  // namespace

std::uint64_t Box::numel() const {
  std::uint64_t n = absent ? 0 : 1;
  for (const std::int64_t size : shape) n *= static_cast<std::uint64_t>(size);
  return n;
}

Box box_within(const Box& box, const std::optional<Rows>& rows) {
  if (!rows || box.absent) return box;
  const std::int64_t first = std::clamp(box.offset.at(0), rows->first, rows->end());
  const std::int64_t end = std::clamp(box.offset[0] + box.shape.at(0), rows->first, rows->end());
  Box within = box;
  within.offset[0] = first - rows->first;
  within.shape[0] = end - first;
  return within;
}

std::vector<std::uint32_t> indices_in(const Layout& run, const Layout& own) {
  std::unordered_map<std::string, std::uint32_t> by_name;
  for (std::uint32_t i = 0; i < run.tensors.size(); ++i) {
    by_name.emplace(run.tensors[i].name, i);
    for (const std::string& alias : run.tensors[i].aliases) by_name.emplace(alias, i);
  }
  std::vector<std::uint32_t> indices;
  for (const TensorSpec& tensor : own.tensors) {
    const auto found = by_name.find(tensor.name);
    if (found == by_name.end() && !tensor.buffer) throw ConfigError(fmt::format("no parameter is named '{}'", tensor.name));
    indices.push_back(found == by_name.end() ? kNotInRun : found->second);
  }
  return indices;
}

Part in_order_of(const Layout& run, const Layout& own, const Part& part) {
  if (part.empty()) return {};
  const auto indices = indices_in(run, own);
  Part ordered(run.tensors.size());
  for (std::size_t i = 0; i < part.size(); ++i) {
    if (indices[i] != kNotInRun) ordered[indices[i]] = part[i];
  }
  return ordered;
}

Layout layout_of_part(const Layout& layout, const Part& part) {
  Layout result = layout;
  for (std::size_t i = 0; i < result.tensors.size(); ++i) {
    if (part.at(i).absent) result.tensors[i].shape = {0};
    else result.tensors[i].shape = part[i].shape;
  }
  return result;
}

Plan plan_of_part(const Plan& plan, const Part& part) {
  if (part.empty()) return plan;
  Plan result = plan;
  for (Fragment& fragment : result.fragments) {
    for (auto& [tensor, rows] : fragment.rows) {
      const Box& box = part.at(tensor);
      const Box within = box_within(box, rows);
      rows = within.numel() == 0 ? Rows{} : Rows{rows.first + within.offset[0] - box.offset[0], within.shape[0]};
    }
  }
  return result;
}

std::string parts_fault(const Layout& layout, const std::vector<Part>& parts) {
  for (std::size_t part = 0; part < parts.size(); ++part) {
    if (parts[part].size() != layout.tensors.size()) {
      return fmt::format("part {} has {} tensors, the model {}", part, parts[part].size(), layout.tensors.size());
    }
  }
  for (std::size_t i = 0; i < layout.tensors.size(); ++i) {
    if (auto fault = tensor_fault(layout.tensors[i], i, parts); !fault.empty()) return fault;
  }
  return {};
}

std::vector<std::vector<bool>> owners(const std::vector<Part>& parts) {
  std::vector<std::vector<bool>> result;
  std::vector<std::map<std::pair<std::vector<std::int64_t>, std::vector<std::int64_t>>, bool>> seen;
  for (const Part& part : parts) {
    seen.resize(part.size());
    std::vector<bool>& mine = result.emplace_back(part.size(), false);
    for (std::size_t i = 0; i < part.size(); ++i) {
      mine[i] = part[i].numel() > 0 && seen[i].try_emplace({part[i].offset, part[i].shape}, true).second;
    }
  }
  return result;
}

PayloadLayouts payload_layouts(const Layout& layout, const Plan& plan, const Settings& settings, const Part& part) {
  if (part.empty()) return payload_layouts(layout, plan, settings);
  PayloadLayouts payloads = payload_layouts(layout_of_part(layout, part), plan_of_part(plan, part), settings);
  for (FragmentId p = 0; p < plan.size(); ++p) {
    const PartMap cut(layout, payload_layout(layout, plan, p, PayloadKind::kChange, settings), part);
    for (const auto kind : {PayloadKind::kChange, PayloadKind::kHalfChange}) payloads[p][static_cast<std::size_t>(kind)] = {{}, 0, cut.bytes()};
  }
  return payloads;
}

BoxRuns runs_of(const Layout& layout, const Segment& segment, const Part& part, std::uint64_t unit) {
  const Box box = box_within(part.at(segment.tensor), segment.rows);
  if (box.absent) return {};
  return {block_of(layout.tensors.at(segment.tensor), segment.rows).shape, box.offset, box.shape, unit};
}

std::pair<std::uint64_t, std::uint64_t> covering_blocks(const BoxRuns& box, const Segment& segment) {
  using kernels::kBlock;
  return {box.first() / kBlock * kBlock, std::min((box.end() + kBlock - 1) / kBlock * kBlock, segment.numel)};
}

PartMap::PartMap(const Layout& layout, const PayloadLayout& payload, const Part& part, const std::vector<bool>& owned) {
  for (const Segment& segment : payload.segments) {
    Piece& piece = pieces_.emplace_back();
    piece.begin = segment_start(bytes_);
    piece.whole = segment.byte_offset;
    piece.owned = owned.empty() || owned[segment.tensor];
    if (by_element(segment.codec)) {
      piece.bytes = runs_of(layout, segment, part, codec_bytes(segment.codec, 1));
    } else {
      const auto bytes = [&](std::uint64_t n) { return std::array{static_cast<std::int64_t>(codec_bytes(segment.codec, n))}; };
      const auto [first, end] = covering_blocks(runs_of(layout, segment, part), segment);
      piece.bytes = BoxRuns(bytes(segment.numel), bytes(first), bytes(end - first));
    }
    bytes_ = piece.begin + piece.bytes.size();
  }
}

template <class F>
void PartMap::each(std::uint64_t offset, std::uint64_t size, bool owned_only, F&& copy) const {
  for (const Piece& piece : pieces_) {
    if (piece.begin >= offset + size || (owned_only && !piece.owned)) continue;
    const std::uint64_t from = std::max(offset, piece.begin) - piece.begin;
    piece.bytes.each(from, std::min(offset + size - piece.begin, piece.bytes.size()),
                     [&](std::uint64_t own, std::uint64_t place, std::uint64_t length) { copy(piece.begin + own, piece.whole + place, length); });
  }
}

void PartMap::scatter(std::uint64_t offset, std::span<const std::byte> in, std::byte* whole) const {
  each(offset, in.size(), true, [&](std::uint64_t part, std::uint64_t at, std::uint64_t length) {
    std::memcpy(whole + at, in.data() + (part - offset), length);
  });
}

void PartMap::gather(const std::byte* whole, std::uint64_t offset, std::span<std::byte> out) const {
  std::fill(out.begin(), out.end(), std::byte{0});
  each(offset, out.size(), false, [&](std::uint64_t part, std::uint64_t at, std::uint64_t length) {
    std::memcpy(out.data() + (part - offset), whole + at, length);
  });
}

}  // namespace diloco
