// oneDNN's matrix product in bf16, as the installed torch exports it. It multiplies one tile on the calling thread, and sums in f32.
//
// The library is loaded at run time, so that a syncer neither links torch nor needs it. The order of its sums depends on the processor
// and on torch's version.
#pragma once

#include <atomic>
#include <cstdint>

namespace diloco::kernels {

struct TorchProduct {
  // This is at::native::cpublas::brgemm(). `b` has the elements of two consecutive rows side by side, which `paired` must confirm.
  void (*multiply)(std::int64_t rows, std::int64_t columns, std::int64_t depth, std::int64_t a_stride, std::int64_t b_stride,
                   std::int64_t out_stride, bool adds, const void* a, const void* b, float* out, bool paired) = nullptr;
  // It gives back the thread's AMX registers.
  void (*release)(bool paired) = nullptr;
  // It is set for good when a call has thrown. The results of all products that were under way then mean nothing.
  mutable std::atomic<bool> failed = false;
};

// Returns the product of this process, or null on a processor that is no faster in bf16. The first call loads torch, which takes a
// fraction of a second and about 100 MB. It throws std::runtime_error if that fails or the product is wrong. It is thread-safe.
const TorchProduct* torch_product();

}  // namespace diloco::kernels
