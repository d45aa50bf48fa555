#include "named_weights.h"

#include <ATen/ops/empty.h>

#include <cstring>

namespace diloco::bindings {

at::Tensor copy_of(const std::vector<float>& values, const std::vector<std::int64_t>& shape) {
  at::Tensor out = at::empty(shape, at::TensorOptions().dtype(at::kFloat));
  if (!values.empty()) std::memcpy(out.data_ptr(), values.data(), values.size() * sizeof(float));
  return out;
}

NamedWeights named_weights(const Layout& layout, const std::vector<std::vector<float>>& values) {
  NamedWeights out;
  for (std::size_t i = 0; i < values.size(); ++i) {
    const TensorSpec& spec = layout.tensors.at(i);
    out.emplace_back(spec.name, copy_of(values[i], spec.shape), spec.aliases, spec.buffer ? "buffer " + spec.buffer_dtype : dtype_name(spec.dtype));
  }
  for (const auto& [name, text] : layout.fixed) {
    const std::size_t space = text.find(' ');
    const bool was_unfrozen = std::ranges::find(layout.tensors, name, &TensorSpec::name) != layout.tensors.end();
    if (!values.empty() && space != std::string::npos && !was_unfrozen) out.emplace_back(name, copy_of({}, {0}), std::vector<std::string>{}, "mask" + text.substr(space));
  }
  return out;
}

}  // namespace diloco::bindings
