// Global weights as Python gets them: a tensor of its own for each parameter, with its name, aliases, and the parameter's own dtype.
// Buffers come as they travel, with "buffer " before their dtype. A constant mask has no elements, and "mask " before its packed values.
// diloco/_values/forms.py restores both.
#pragma once

#include <string>
#include <tuple>
#include <vector>

#include <ATen/core/Tensor.h>

#include "diloco/fragment/layout.h"

namespace diloco::bindings {

using NamedWeights = std::vector<std::tuple<std::string, at::Tensor, std::vector<std::string>, std::string>>;
at::Tensor copy_of(const std::vector<float>& values, const std::vector<std::int64_t>& shape);
NamedWeights named_weights(const Layout& layout, const std::vector<std::vector<float>>& values);

}  // namespace diloco::bindings
