// Which merge a tensor gets. It follows from the name and shape of the whole tensor, also where that travels in row ranges.
#pragma once

#include <cstddef>
#include <cstdint>
#include <span>
#include <string>
#include <vector>

#include "diloco/base/settings.h"
#include "diloco/fragment/layout.h"

namespace diloco {

// A tensor as `count` row-major matrices, one after the other.
struct MatrixStack {
  std::size_t count = 1, rows = 1, columns = 1;

  // Three dimensions are a stack, such as experts. With more, the first one is the rows, as of a convolution. A vector is one row.
  static MatrixStack of(std::span<const std::int64_t> shape);
  std::size_t numel() const { return count * rows * columns; }
};

// One for each of `tensors`, which are indices into the layout.
std::vector<MergeKind> merge_kinds(const Layout& layout, std::span<const std::uint32_t> tensors, const Settings& settings);
// Whether merging its row ranges one by one gives the merge of the whole tensor.
inline bool splits_exactly(const TensorSpec& tensor, MergeKind kind) {
  return kind == MergeKind::kMean || (kind == MergeKind::kIso && tensor.shape.size() == 3);
}
// The rules of settings.merge_overrides that match no tensor.
std::vector<std::string> unmatched_rules(const Layout& layout, const Settings& settings);

}  // namespace diloco
