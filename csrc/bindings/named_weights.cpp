#include "named_weights.h"

#include <ATen/ops/empty.h>

#include <cstring>
#include <utility>

namespace diloco::bindings {

NamedWeights named_weights(const Layout& layout, const std::vector<std::vector<float>>& values) {
  NamedWeights out;
  for (std::size_t i = 0; i < values.size(); ++i) {
    const TensorSpec& spec = layout.tensors.at(i);
    at::Tensor tensor = at::empty(spec.shape, at::TensorOptions().dtype(at::kFloat));
    if (!values[i].empty()) std::memcpy(tensor.data_ptr(), values[i].data(), values[i].size() * sizeof(float));
    out.emplace_back(spec.name, std::move(tensor), spec.aliases, dtype_name(spec.dtype));
  }
  return out;
}

}  // namespace diloco::bindings
