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

// The isotropic merge on a CPU, as the event log numbers it. A change of any result needs a new version, and replay keeps the old ones.
// From kMasked on, elements that no learner moved stay where they are, and a Conv1d weight is one matrix.
// From kLimitedRows on, no row of a table is lengthened by more than the gain.
// From kDeepStacks on, a tensor with more than three dimensions may be a stack.
enum class IsoVersion { kNewtonSchulz = 1, kRational = 2, kMasked = 3, kLimitedRows = 4, kDeepStacks = 5, kCurrent = kDeepStacks };

// A tensor as `count` row-major matrices, one after the other.
struct MatrixStack {
  std::size_t count = 1, rows = 1, columns = 1;

  // Three or more dimensions are a stack of the last two, such as experts, unless they end in what could be a convolution's kernel. Of a
  // convolution, the first dimension is the rows. A vector is one row.
  static MatrixStack of(std::span<const std::int64_t> shape, IsoVersion version = IsoVersion::kCurrent);
  std::size_t numel() const { return count * rows * columns; }
};

// Whether it is an embedding or a head with a row for each token of a vocabulary, in a run whose isotropic merge has a floor. The rows of
// rare tokens all drift one way, and the floor gives that drift nearly the same factor in every row range.
bool is_floored_table(const TensorSpec& tensor, const Settings& settings);

// One for each of `tensors`, which are indices into the layout.
std::vector<MergeKind> merge_kinds(const Layout& layout, std::span<const std::uint32_t> tensors, const Settings& settings,
                                   IsoVersion version = IsoVersion::kCurrent);
// Whether merging its row ranges one by one gives the merge of the whole tensor.
inline bool splits_exactly(const TensorSpec& tensor, MergeKind kind) {
  return kind == MergeKind::kMean || (kind == MergeKind::kIso && MatrixStack::of(tensor.shape).count > 1);
}
// The rules of settings.merge_overrides that match no tensor.
std::vector<std::string> unmatched_rules(const Layout& layout, const Settings& settings);

}  // namespace diloco
