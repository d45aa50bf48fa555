// The launcher of a CUDA stream. Only with DILOCO_USE_CUDA; no header of CUDA's is needed to include this.
#pragma once

#include "diloco/kernels/cuda/launcher.h"

struct CUstream_st;

namespace diloco::kernels::cuda {

// Queues on `stream`, whose device the caller has made current, and returns: it waits for nothing. A launch that the device
// refuses throws std::runtime_error naming the kernel.
class CudaLauncher final : public Launcher {
 public:
  explicit CudaLauncher(CUstream_st* stream) : stream_(stream) {}

  void run(const FragmentDiff& body) override;
  void run(const FragmentAdopt& body) override;
  void run(const AdoptEncoded& body) override;
  void run(const Convert& body) override;
  void run(const Quantise& body) override;
  void run(const Dequantise& body) override;
  void run(const OuterStep& body) override;
  void run(const MemberNorms& body) override;
  void run(const MemberProducts& body) override;
  void run(const MergeFactors& body) override;
  void run(const TensorNorms& body) override;
  void run(const DirectionSum& body) override;
  void run(const MergeGain& body) override;
  void run(const Combine& body) override;

 private:
  CUstream_st* stream_;
};

}  // namespace diloco::kernels::cuda
