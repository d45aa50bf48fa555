// Row ranges: the pieces in which a large tensor travels. A row is one index of the first dimension, so a range is a run of
// elements in row-major order and has the shape of its tensor with fewer rows.
#pragma once

#include <cstdint>
#include <optional>
#include <string>

#include "diloco/fragment/layout.h"

namespace diloco {

struct Rows {
  std::int64_t first = 0, count = 0;
  std::int64_t end() const { return first + count; }
  bool operator==(const Rows&) const = default;
};

// "embed.weight[0:4096]".
std::string rows_name(const std::string& tensor, const Rows& rows);

// In these functions no rows stand for the whole tensor. Rows must lie within it.

// The rows as a tensor of their own, under that name.
TensorSpec block_of(const TensorSpec& tensor, const std::optional<Rows>& rows);
std::uint64_t numel_of(const TensorSpec& tensor, const std::optional<Rows>& rows);
// Where they begin among the tensor's elements.
std::uint64_t first_element(const TensorSpec& tensor, const std::optional<Rows>& rows);

}  // namespace diloco
