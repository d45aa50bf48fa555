// Copies and compares a few elements of many tensors at once. This runs within a step with a cold cache, where a loop in
// Python or a few operators of torch take as long as the rest of the step boundary.
#pragma once

#include <ATen/core/Tensor.h>

#include <array>
#include <cstddef>
#include <cstdint>
#include <map>
#include <optional>
#include <utility>
#include <vector>

namespace diloco {

class Windows {
 public:
  // Each group holds one-dimensional views into `tensors`, all on one device and of one dtype.
  Windows(std::vector<at::Tensor> tensors, std::vector<std::vector<at::Tensor>> groups);

  // The concatenation of each group, on its device. Empty if a tensor has other memory now, so that the views are stale.
  [[nodiscard]] std::optional<std::vector<at::Tensor>> take() const;

 private:
  struct Span {
    const void* data;
    std::size_t bytes;
  };
  struct Group {
    std::vector<at::Tensor> views;
    std::vector<Span> spans;  // one for each view if all are adjacent host memory, else none
    std::int64_t elements = 0;
  };

  std::vector<at::Tensor> tensors_;
  std::vector<const void*> addresses_;
  std::vector<Group> groups_;
};

// What the step after an adoption did to each window that the adoption changed: the number of changed elements, the
// squared distances of `stepped` to `before` and to `after`, and both again with the update from `earlier` to `before`
// taken off `stepped`. The four tensors are contiguous float32 on the CPU. `layout` has the key and length of each window.
std::map<std::int64_t, std::array<double, 5>> adoption_distances(const std::vector<std::pair<std::int64_t, std::int64_t>>& layout,
                                                                 const at::Tensor& earlier, const at::Tensor& before,
                                                                 const at::Tensor& after, const at::Tensor& stepped);

}  // namespace diloco
