// What the bodies of the CUDA kernels run on: a block of threads. g++ compiles the bodies too, so that tests run them
// block by block without a GPU (tests/cpp/kernels/host_launcher.h).
//
// A body is a trivially copyable struct that holds a launch's arguments, with
//   struct Shared { ... };    what its threads share. Nothing else lives from one parallel() to the next.
//   template <class Block> DILOCO_INLINE void operator()(Block& block, Shared& shared) const;
// where block.index says which block it is, and block.parallel(f) calls f(t) for every thread t < kThreads, in any order or
// at once, and returns when all have ended. Every thread of a block comes to the same parallel()s.
//
// Results have the bits of kernels/cpu, except that a NaN may be another NaN. The formulas are the same, without contraction to FMA, and
// sums take a block of kernels::kBlock in 16 lanes of f64 and add the blocks in order. Where that is not so the body says it.
#pragma once

#include <cstdint>

#include "diloco/kernels/clones.h"

namespace diloco::kernels::cuda {

constexpr unsigned kThreads = 256;

// Any number of threads may raise a flag in global memory at once.
DILOCO_INLINE void raise_flag(std::uint32_t* flag) {
#if defined(__CUDA_ARCH__)
  atomicExch(flag, 1u);
#else
  __atomic_store_n(flag, 1u, __ATOMIC_RELAXED);
#endif
}

#if defined(__CUDACC__)
struct DeviceBlock {
  std::uint64_t index;

  template <class F>
  DILOCO_INLINE void parallel(const F& f) {
#if defined(__CUDA_ARCH__)
    f(threadIdx.x);
    __syncthreads();
#endif
  }
};
#endif

}  // namespace diloco::kernels::cuda
