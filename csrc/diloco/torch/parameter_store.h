// ParameterStore over torch tensors. Holds the Parameter objects, not their memory: every call fetches pointers anew,
// so `p.data = ...`, reallocation and in-place loads are followed. A parameter whose shape or dtype has changed since
// is refused with ConfigError. Training thread only; the GIL need not be held.
#pragma once

#include <ATen/core/Tensor.h>

#include <memory>
#include <optional>
#include <string>
#include <utility>
#include <vector>

#include "diloco/learner/parameter_store.h"
#include "diloco/torch/tensor_access.h"

namespace diloco {

struct NamedParameter {
  std::string name;
  at::Tensor tensor;
  std::vector<std::string> aliases;  // other names of the same tensor
  std::optional<Rows> rows = {};     // the store has only these; a tensor without dimensions counts as one row
  std::string buffer_dtype = {};     // if given, `tensor` is the f32 form of a buffer that has this dtype
};

class TorchParameterStore final : public ParameterStore {
 public:
  // Throws ConfigError for a dtype that cannot travel, and for what check_layout refuses.
  // `ring_bytes`: the size of the ring on the device of the first tensor that is on an accelerator; 0 for none. Tensors of further
  // devices are copied to the host one by one. `with_kernels`: the ring may use ours.
  explicit TorchParameterStore(std::vector<NamedParameter> parameters, std::uint64_t ring_bytes = 0, bool with_kernels = false);

  // Makes the ring as the constructor does, for tensors that have moved to an accelerator since. A ring that exists stays.
  void make_ring(std::uint64_t ring_bytes, bool with_kernels);

  // Further ones, behind those there are. Throws as the constructor, and then nothing has changed.
  void append(std::vector<NamedParameter> parameters);

  const Layout& layout() const override { return layout_; }
  void read(const TensorRows& slice, float* out) override;
  float* dense(std::uint32_t tensor) override;
  bool diff(const TensorRows& slice, const float* anchor, Codec codec, const Loss& loss, std::byte* out) override;
  void adopt(const TensorRows& slice, const NewValues& values, float* anchor) override;
  BufferAdoption begin_buffer_adoption(const TensorRows& slice) override;
  bool on_device(std::uint32_t tensor) override;
  DeviceSlabs* slabs() override { return slabs_.get(); }

 private:
  at::Tensor checked(std::uint32_t tensor) const;  // what the store has of it
  at::Tensor view(const TensorRows& slice) const;  // shares the parameter's memory

  struct Given {
    at::Tensor tensor;
    std::vector<std::int64_t> shape;  // when it was handed over
    std::optional<Rows> rows;
  };
  std::vector<Given> tensors_;
  Layout layout_;
  Scratch scratch_;
  std::optional<at::Device> device_;  // of the ring
  std::unique_ptr<DeviceSlabs> slabs_;
};

}  // namespace diloco
