#include "diloco/torch/ops/iso_ops.h"

#include <ATen/TensorIterator.h>
#include <ATen/TensorOperators.h>
#include <ATen/ops/arange.h>
#include <ATen/ops/baddbmm.h>
#include <ATen/ops/bmm.h>
#include <ATen/ops/linalg_vector_norm.h>
#include <c10/core/impl/LocalDispatchKeySet.h>

#include <limits>

#include "diloco/merge/iso.h"
#include "diloco/merge/newton_schulz.h"

namespace diloco::ops {
namespace {

// at::parallel_for is inline, and serial in code that is compiled without OpenMP. An iterator's loop is libtorch's own.
void on_torch_threads(std::size_t count, const std::function<void(std::size_t)>& body) {
  const at::Tensor tasks = at::arange(static_cast<std::int64_t>(count), at::TensorOptions(at::kLong).device(at::kCPU));
  const auto run = [&](char** data, const std::int64_t* strides, std::int64_t size) {
    for (std::int64_t i = 0; i < size; ++i) body(static_cast<std::size_t>(*reinterpret_cast<std::int64_t*>(*data + (i * *strides))));
  };
  at::TensorIteratorConfig().add_const_input(tasks).build().for_each(run, 1);
}

// Of each matrix, in f64, and never 0: it is divided by.
at::Tensor frobenius(const at::Tensor& stack) {
  return at::linalg_vector_norm(stack, 2, at::IntArrayRef{1, 2}, true, at::kDouble).clamp_min(std::numeric_limits<float>::min());
}

}  // namespace

at::Tensor iterated(const at::Tensor& matrices, const MatrixStack& stack, IsoFactors factors, at::ScalarType of_products) {
  const c10::impl::ExcludeDispatchKeyGuard no_autocast(c10::autocast_dispatch_keyset);
  const bool tall = stack.rows > stack.columns;
  const auto size = [](std::size_t n) { return static_cast<std::int64_t>(n); };
  at::Tensor wide = matrices.reshape({size(stack.count), size(stack.rows), size(stack.columns)});
  if (tall) wide = wide.mT();
  const at::Tensor norm = frobenius(wide);
  at::Tensor largest;  // a bound on the singular values
  at::Tensor flat = (wide * norm.reciprocal().to(at::kFloat)).to(of_products);
  for (int i = 0; i < kIsoIterations; ++i) {
    const at::Tensor gram = at::bmm(flat, flat.mT());
    if (i == 0) largest = frobenius(gram).sqrt() * norm;
    flat = at::baddbmm(flat, at::baddbmm(gram, gram, gram, kIsoB, kIsoC), flat, kIsoA);
  }
  flat = flat.to(at::kFloat);
  flat.masked_fill_(wide == 0, 0);
  const at::Tensor mean_singular_value = (wide * flat).sum({1, 2}, true, at::kDouble) / frobenius(flat).square();
  if (factors.floor > 0.0F) {
    const at::Tensor least = mean_singular_value / largest;
    const at::Tensor lacking = (factors.floor / factors.gain - least).clamp_min(0);
    const at::Tensor plain = lacking / (1 - least).clamp_min(std::numeric_limits<float>::min());
    flat.mul_((factors.gain * (1 - plain) * mean_singular_value).to(at::kFloat)).addcmul_(wide, (factors.gain * plain).to(at::kFloat));
  } else {
    flat.mul_((factors.gain * mean_singular_value).to(at::kFloat));
  }
  if (factors.limits_rows) {
    const auto lengths = [&](const at::Tensor& all) {
      return at::linalg_vector_norm(all, 2, at::IntArrayRef{tall ? 1 : 2}, true, at::kDouble);
    };
    flat.mul_((factors.gain * lengths(wide) / lengths(flat).clamp_min(std::numeric_limits<float>::min())).clamp_max(1).to(at::kFloat));
  }
  return (tall ? flat.mT() : flat).contiguous().view(matrices.sizes());
}

// f16 has three more bits than bf16 at the same speed, and its range suffices, since no singular value of an iterate exceeds 1.21.
void merge_isotropically(const at::Tensor& mean, const MatrixStack& stack, IsoFactors factors) {
  if (mean.is_cpu()) return Isotropic(on_torch_threads).apply(mean.data_ptr<float>(), stack, factors);
  mean.copy_(iterated(mean, stack, factors, at::kHalf));
}

}  // namespace diloco::ops
