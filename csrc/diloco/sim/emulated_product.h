// The arithmetic of kernels/torch_product.h on any processor, so that tests and studies can judge a merge in bf16.
#pragma once

#include "diloco/kernels/torch_product.h"

namespace diloco::sim {

const kernels::TorchProduct& emulated_product();

}  // namespace diloco::sim
