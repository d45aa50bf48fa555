// Where the elements of a box lie in its tensor. Both are counted in row-major order, so the places ascend with the box's own index.
#pragma once

#include <algorithm>
#include <cstdint>
#include <span>
#include <utility>
#include <vector>

namespace diloco {

class BoxRuns {
 public:
  BoxRuns() = default;  // an empty box
  // Every element counts as `unit`, which gives byte positions for elements of that size.
  BoxRuns(std::span<const std::int64_t> tensor, std::span<const std::int64_t> offset, std::span<const std::int64_t> shape,
          std::uint64_t unit = 1);

  std::uint64_t size() const { return size_; }
  // The places of the box lie in [first(), end()).
  std::uint64_t first() const { return first_; }
  std::uint64_t end() const { return end_; }
  // How much of the box lies before this place.
  std::uint64_t before(std::uint64_t place) const;
  // The sizes and strides of the box as a view of its tensor, from first() on.
  std::pair<std::vector<std::int64_t>, std::vector<std::int64_t>> strided() const;

  // Calls visit(own index, place, length) for the runs of [from, to) of the box.
  template <class F>
  void each(std::uint64_t from, std::uint64_t to, const F& visit) const {
    while (from < to) {
      const std::uint64_t length = std::min(run_ - (from % run_), to - from);
      visit(from, place_of(from), length);
      from += length;
    }
  }

 private:
  struct Outer {
    std::uint64_t count = 0, stride = 0;
  };
  std::uint64_t place_of(std::uint64_t own) const;

  std::uint64_t size_ = 0, first_ = 0, end_ = 0;
  std::uint64_t run_ = 1;     // so much lies together in both
  std::vector<Outer> outer_;  // the dimensions along which runs repeat, innermost first
};

}  // namespace diloco
