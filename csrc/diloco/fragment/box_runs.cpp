#include "diloco/fragment/box_runs.h"

#include <ranges>

namespace diloco {

BoxRuns::BoxRuns(std::span<const std::int64_t> tensor, std::span<const std::int64_t> offset, std::span<const std::int64_t> shape,
                 std::uint64_t unit) {
  if (std::ranges::count(shape, 0) > 0) return;
  size_ = run_ = unit;
  // From the innermost dimension outwards: as long as a dimension is held whole, the runs of the next one lie together.
  bool together = true;
  for (std::uint64_t d = tensor.size(), stride = unit; d-- > 0; stride *= static_cast<std::uint64_t>(tensor[d])) {
    const auto count = static_cast<std::uint64_t>(shape[d]);
    size_ *= count;
    first_ += static_cast<std::uint64_t>(offset[d]) * stride;
    if (together) {
      run_ *= count;
    } else {
      outer_.push_back({count, stride});
    }
    together = together && shape[d] == tensor[d];
  }
  end_ = place_of(size_ - 1) + 1;
}

std::uint64_t BoxRuns::before(std::uint64_t place) const {
  const auto elements = std::views::iota(std::uint64_t{0}, size_);
  const auto found = std::ranges::partition_point(elements, [&](std::uint64_t own) { return place_of(own) < place; });
  return static_cast<std::uint64_t>(found - elements.begin());
}

std::pair<std::vector<std::int64_t>, std::vector<std::int64_t>> BoxRuns::strided() const {
  std::vector<std::int64_t> sizes{static_cast<std::int64_t>(run_)}, strides{1};
  for (const auto& [count, stride] : outer_) {
    sizes.insert(sizes.begin(), static_cast<std::int64_t>(count));
    strides.insert(strides.begin(), static_cast<std::int64_t>(stride));
  }
  return {sizes, strides};
}

std::uint64_t BoxRuns::place_of(std::uint64_t own) const {
  std::uint64_t place = first_ + (own % run_), run = own / run_;
  for (const auto& [count, stride] : outer_) {
    place += run % count * stride;
    run /= count;
  }
  return place;
}

}  // namespace diloco
