#include "diloco/fragment/rows.h"

#include <fmt/format.h>

namespace diloco {
namespace {

std::uint64_t elements_in_rows(const TensorSpec& tensor, std::int64_t rows) {
  return rows == 0 ? 0 : tensor.numel() / static_cast<std::uint64_t>(tensor.shape.at(0)) * static_cast<std::uint64_t>(rows);
}

}  // namespace

std::string rows_name(const std::string& tensor, const Rows& rows) { return fmt::format("{}[{}:{}]", tensor, rows.first, rows.end()); }

TensorSpec block_of(const TensorSpec& tensor, const std::optional<Rows>& rows) {
  if (!rows) return tensor;
  TensorSpec block{rows_name(tensor.name, *rows), tensor.shape, tensor.dtype, {}};
  block.shape.at(0) = rows->count;
  return block;
}

std::uint64_t numel_of(const TensorSpec& tensor, const std::optional<Rows>& rows) {
  return rows ? elements_in_rows(tensor, rows->count) : tensor.numel();
}

std::uint64_t first_element(const TensorSpec& tensor, const std::optional<Rows>& rows) {
  return rows ? elements_in_rows(tensor, rows->first) : 0;
}

}  // namespace diloco
