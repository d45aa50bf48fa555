// Working memory that only grows. Unlike a vector it is aligned to a cache line, and the threads that fill it touch its pages first.
#pragma once

#include <cstddef>

#include "diloco/base/types.h"

namespace diloco::kernels {

class ScratchFloats {
 public:
  // The contents are arbitrary, and earlier results become invalid if `count` is the largest so far.
  float* at_least(std::size_t count) {
    if (!buffer_ || buffer_->size() < count * sizeof(float)) {
      buffer_ = nullptr;
      buffer_ = Buffer::make(count * sizeof(float));
    }
    return buffer_->f32();
  }

 private:
  BufferPtr buffer_;
};

}  // namespace diloco::kernels
