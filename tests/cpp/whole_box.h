#pragma once

#include "diloco/fragment/part.h"

namespace diloco {

inline Box whole_box(const TensorSpec& tensor) { return {std::vector<std::int64_t>(tensor.shape.size(), 0), tensor.shape, false}; }

}  // namespace diloco
