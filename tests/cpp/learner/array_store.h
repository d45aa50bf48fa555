// A parameter store over plain arrays, for tests without torch.
#pragma once

#include <algorithm>
#include <cstdint>
#include <string>
#include <utility>
#include <vector>

#include "diloco/codec/codec.h"
#include "diloco/learner/parameter_store.h"

namespace diloco::testing {

struct NamedShape {
  std::string name;
  std::vector<std::int64_t> shape;
  Dtype dtype = Dtype::kF32;  // The values are f32 all the same.
};

class ArrayStore : public ParameterStore {
 public:
  explicit ArrayStore(const std::vector<NamedShape>& shapes, float value = 0.0f) { append(shapes, value); }
  void append(const std::vector<NamedShape>& shapes, float value = 0.0f) {
    for (const NamedShape& shape : shapes) {
      TensorSpec spec;
      spec.name = shape.name;
      spec.shape = shape.shape;
      spec.dtype = shape.dtype;
      values.emplace_back(spec.numel(), value);
      layout_.tensors.push_back(std::move(spec));
    }
  }

  const Layout& layout() const override { return layout_; }
  void read(const TensorRows& slice, float* out) override {
    std::copy_n(local(slice), numel(slice), out);
  }
  float* dense(std::uint32_t tensor) override {
    return all_dense && precision(tensor) == kernels::Precision::kF32 ? values[tensor].data() : nullptr;
  }
  bool diff(const TensorRows& slice, const float* anchor, Codec codec, const Loss& loss, std::byte* out) override {
    const kernels::Values difference{anchor, local(slice), loss.residual, loss.left, precision(slice.tensor)};
    return encode_checked(codec, difference, loss.at, numel(slice), loss.seed, out);
  }
  void adopt(const TensorRows& slice, const NewValues& values, float* anchor) override {
    adopt_values(values, anchor, local(slice), numel(slice), precision(slice.tensor));
  }
  kernels::Precision precision(std::uint32_t tensor) const { return precision_of(layout_.tensors[tensor].dtype); }
  float* local(const TensorRows& slice) { return values[slice.tensor].data() + first(slice); }

  std::vector<std::vector<float>> values;  // by index in layout(); the test's to change between calls
  bool all_dense = true;                   // else everything is done by the functions above

 private:
  Layout layout_;
};

}  // namespace diloco::testing
