// What the learner shell needs from whoever holds the parameters. torch/ implements it over at::Tensor, the tests over
// plain arrays. All calls come from the training thread. A tensor that is dense in memory is worked on in place; for all
// others (strides, element types, devices) the store does what is asked.
#pragma once

#include <functional>
#include <memory>
#include <optional>
#include <span>
#include <stdexcept>

#include "diloco/base/types.h"
#include "diloco/core/island.h"
#include "diloco/fragment/layout.h"
#include "diloco/fragment/plan.h"
#include "diloco/learner/device_slabs.h"

namespace diloco {

// What an encoding leaves out of a tensor: see codec.h. `residual`, `left`: the tensor's own, or null. `at`: of its elements in the
// fragment, so that no two draw the same random numbers.
struct Loss {
  const float* residual = nullptr;
  float* left = nullptr;
  std::uint64_t seed = 0, at = 0;
  kernels::Coarseness coarseness = 0;
};

// A tensor of the store, or some of its rows. Arrays that go with it begin at its first element.
struct TensorRows {
  TensorRows(std::uint32_t of_tensor = 0, std::optional<Rows> its_rows = {}) : tensor(of_tensor), rows(its_rows) {}
  std::uint32_t tensor;
  std::optional<Rows> rows;
};

class ParameterStore {
 public:
  virtual ~ParameterStore() = default;
  // Tensors by their index in layout(): the order the user registered them. Pointers are fetched anew on every call.
  virtual const Layout& layout() const = 0;
  std::uint64_t first(const TensorRows& slice) const { return first_element(layout().tensors[slice.tensor], slice.rows); }
  std::uint64_t numel(const TensorRows& slice) const { return numel_of(layout().tensors[slice.tensor], slice.rows); }
  // out[0, numel) <- its values as f32, logical (row-major) order.
  virtual void read(const TensorRows& slice, float* out) = 0;
  // The values of the whole tensor if they lie in host memory as f32 in logical order, else null. Valid until the boundary ends.
  virtual float* dense(std::uint32_t tensor) = 0;
  // out <- encode(anchor - local). True if all that it decodes to is finite.
  virtual bool diff(const TensorRows& slice, const float* anchor, Codec codec, const Loss& loss, std::byte* out) = 0;
  // As adopt_values(), on the tensor.
  virtual void adopt(const TensorRows& slice, const NewValues& values, float* anchor) = 0;
  // For a store that has buffers (mover_buffers.cpp). It keeps the buffer's present values, and returns what later sets the buffer from
  // those, the new global values and the values `since` which the local change counts. Without `since` it takes the global ones.
  using BufferAdoption = std::function<void(const float* next, const float* since)>;
  virtual BufferAdoption begin_buffer_adoption(const TensorRows&) { throw std::logic_error("this parameter store cannot hold buffers"); }

  // The ring of a device, or null. Tensors that are on_device() pass through it, and are neither dense() nor asked for a diff().
  virtual DeviceSlabs* slabs() { return nullptr; }
  virtual bool on_device(std::uint32_t) { return false; }
};

}  // namespace diloco
