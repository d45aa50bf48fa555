// The operators of torch on the mock device. Those that write into tensors they are given are queued on the current stream, and run
// there by their CPU bodies. Most others come down to these. The rest go through the host, and wait.
#include <ATen/EmptyTensor.h>
#include <ATen/ExpandUtils.h>
#include <ATen/core/LegacyTypeDispatch.h>
#include <ATen/core/grad_mode.h>
#include <ATen/native/CPUFallback.h>
#include <ATen/ops/_reshape_alias_native.h>
#include <ATen/ops/abs.h>
#include <ATen/ops/as_strided_native.h>
#include <ATen/ops/result_type.h>
#include <ATen/ops/set_native.h>
#include <ATen/ops/unfold_native.h>
#include <ATen/ops/view_native.h>
#include <ATen/ops/where.h>
#include <torch/library.h>

#include <algorithm>
#include <atomic>
#include <optional>
#include <utility>
#include <vector>

#include "mock_device/runtime.h"
#include "mock_device/streams.h"

namespace diloco::mock {
namespace {

constexpr c10::DispatchKeySet kKeys(c10::DispatchKey::PrivateUse1);
std::atomic<std::size_t> bytes_up = 0, bytes_down = 0, bytes_unpinned = 0;

at::Tensor empty(at::IntArrayRef size, std::optional<at::ScalarType> dtype, std::optional<at::Layout>, std::optional<at::Device>,
                 std::optional<bool>, std::optional<at::MemoryFormat> format) {
  return at::detail::empty_generic(size, device_allocator(), kKeys, c10::dtype_or_default(dtype), format);
}

at::Tensor empty_strided(at::IntArrayRef size, at::IntArrayRef stride, std::optional<at::ScalarType> dtype, std::optional<at::Layout>,
                         std::optional<at::Device>, std::optional<bool>) {
  return at::detail::empty_strided_generic(size, stride, device_allocator(), kKeys, c10::dtype_or_default(dtype));
}

// NOLINTBEGIN(bugprone-return-const-ref-from-parameter): the dispatcher prescribes this signature
const at::Tensor& resize_in_place(const at::Tensor& tensor, at::IntArrayRef size, std::optional<at::MemoryFormat>) {
  if (tensor.sizes() == size) return tensor;
  tensor.unsafeGetTensorImpl()->set_sizes_contiguous(size);
  const auto bytes = static_cast<std::size_t>((tensor.storage_offset() + tensor.numel()) * tensor.element_size());
  if (bytes > tensor.storage().nbytes()) resize_storage(tensor.storage(), bytes);
  return tensor;
}
// NOLINTEND(bugprone-return-const-ref-from-parameter)

// As in CUDA, the host waits for a copy unless it is non-blocking and its host memory is pinned.
at::Tensor copy_from(const at::Tensor& from, const at::Tensor& to, bool non_blocking) {
  if (to.numel() == 0) return to;
  const bool crosses = from.is_cpu() || to.is_cpu();
  const double duration_s = crosses ? over_pcie_s(to.nbytes()) : in_device_memory_s(from.nbytes() + to.nbytes());
  enqueue(current_stream(), duration_s, [from = on_host(from), to = on_host(to)] {
    const at::NoGradGuard no_grad;
    const at::AutoDispatchBelowADInplaceOrView no_version_count;
    to.copy_(from);
  });
  if (!crosses) return to;
  const bool pinned = is_pinned((to.is_cpu() ? to : from).data_ptr());
  (to.is_cpu() ? bytes_down : bytes_up) += to.nbytes();
  if (!pinned) bytes_unpinned += to.nbytes();
  if (!non_blocking || !pinned) wait_for(end_of(current_stream()));
  return to;
}

at::Tensor copy_from_and_resize(const at::Tensor& from, const at::Tensor& to) {
  return copy_from(from, resize_in_place(to, from.sizes(), {}), false);
}

// torch's own bodies of these two begin with a result that has no size, so they would wait here. In CUDA they do not.
at::Tensor queued_abs(const at::Tensor& values) {
  at::Tensor out = values.new_empty(values.sizes(), c10::toRealValueType(values.scalar_type()));
  return at::abs_out(out, values);
}

at::Tensor queued_where(const at::Tensor& condition, const at::Tensor& chosen, const at::Tensor& other) {
  const auto sizes = at::infer_size(condition.sizes(), at::infer_size(chosen.sizes(), other.sizes()));
  at::Tensor out = empty(sizes, at::result_type(chosen, other), {}, {}, {}, {});
  return at::where_out(out, condition, chosen, other);
}

// torch has a fixed list of the devices between which Module.to() keeps the parameter objects. CUDA is on it.
bool moves_in_place(const at::Tensor& tensor, const at::Tensor& from) {
  const auto dense = [](const at::Tensor& one) { return one.layout() == at::kStrided && (one.is_cpu() || one.is_privateuseone()); };
  return dense(tensor) && dense(from);
}

bool is_written(const c10::Argument& argument) { return argument.alias_info() != nullptr && argument.alias_info()->isWrite(); }

void queue_or_wait(const c10::OperatorHandle& op, torch::jit::Stack* stack) {
  const c10::FunctionSchema& schema = op.schema();
  const auto given = torch::jit::last(*stack, schema.arguments().size());
  std::vector<c10::IValue> arguments, results;
  std::uint64_t bytes = 0;
  bool queues = schema.is_mutable() && std::ranges::all_of(schema.returns(), is_written);
  const auto seen_from_host = [&](const at::Tensor& tensor) {
    if (tensor.defined()) bytes += tensor.nbytes();
    return on_host(tensor);
  };
  for (std::size_t i = 0; i < given.size(); ++i) {
    c10::IValue& argument = arguments.emplace_back(given[i]);
    if (argument.isTensor()) {
      if (is_written(schema.arguments()[i])) {
        results.push_back(argument);
        queues = queues && argument.toTensor().numel() > 0;  // else the body gives it its size
      }
      argument = seen_from_host(argument.toTensor());
    } else if (argument.isTensorList()) {
      std::vector<at::Tensor> tensors = argument.toTensorVector();
      std::ranges::transform(tensors, tensors.begin(), seen_from_host);
      argument = tensors;
    } else if (argument.isOptionalTensorList() || argument.isDevice()) {
      queues = false;
    }
  }
  if (!queues) return at::native::cpu_fallback(op, stack);
  enqueue(current_stream(), in_device_memory_s(bytes), [op, arguments]() mutable {
    const at::NoGradGuard no_grad;
    op.callBoxed(arguments);
  });
  torch::jit::drop(*stack, given.size());
  results.resize(schema.returns().size());
  stack->insert(stack->end(), results.begin(), results.end());
}

}  // namespace

TORCH_LIBRARY_IMPL(aten, PrivateUse1, m) {
  m.impl("empty.memory_format", empty);
  m.impl("empty_strided", empty_strided);
  m.impl("resize_", resize_in_place);
  m.impl("_copy_from", copy_from);
  m.impl("_copy_from_and_resize", copy_from_and_resize);
  m.impl("as_strided", at::native::as_strided_tensorimpl);
  m.impl("view", static_cast<at::Tensor (*)(const at::Tensor&, at::IntArrayRef)>(at::native::view));
  m.impl("_reshape_alias", at::native::_reshape_alias);
  m.impl("unfold", at::native::unfold);
  m.impl("set_.source_Tensor", at::native::set_tensor_);
  m.impl("set_.source_Storage", at::native::set_);
  m.impl("set_.source_Storage_storage_offset", at::native::set_storage_cpu_);
  m.impl("abs", queued_abs);
  m.impl("where.self", queued_where);
  m.impl("record_stream", [](at::Tensor&, at::Stream) {});
  m.impl("_has_compatible_shallow_copy_type", moves_in_place);
}

TORCH_LIBRARY_IMPL(aten, AutogradPrivateUse1, m) { m.impl("_has_compatible_shallow_copy_type", moves_in_place); }

TORCH_LIBRARY_FRAGMENT(mock, m) {
  m.def("bytes_up", [] { return static_cast<std::int64_t>(bytes_up); });
  m.def("bytes_down", [] { return static_cast<std::int64_t>(bytes_down); });
  m.def("bytes_unpinned", [] { return static_cast<std::int64_t>(bytes_unpinned); });
}

TORCH_LIBRARY_IMPL(_, PrivateUse1, m) { m.fallback(torch::CppFunction::makeFromBoxedFunction<&queue_or_wait>()); }

}  // namespace diloco::mock
