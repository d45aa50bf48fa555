// Runs bodies on a device. The real one queues them on a stream (cuda_launcher.h); the tests' one runs them on the CPU.
#pragma once

#include "diloco/kernels/cuda/adopt.h"
#include "diloco/kernels/cuda/adopt_encoded.h"
#include "diloco/kernels/cuda/convert.h"
#include "diloco/kernels/cuda/fragment_diff.h"
#include "diloco/kernels/cuda/merge.h"
#include "diloco/kernels/cuda/outer_step.h"
#include "diloco/kernels/cuda/quantise.h"

namespace diloco::kernels::cuda {

class Launcher {
 public:
  virtual ~Launcher() = default;
  // All blocks of the body, at least one. Throws std::runtime_error if the device does not take it.
  virtual void run(const FragmentDiff& body) = 0;
  virtual void run(const FragmentAdopt& body) = 0;
  virtual void run(const AdoptEncoded& body) = 0;
  virtual void run(const Convert& body) = 0;
  virtual void run(const Quantise& body) = 0;
  virtual void run(const Dequantise& body) = 0;
  virtual void run(const OuterStep& body) = 0;
  virtual void run(const MemberNorms& body) = 0;
  virtual void run(const MemberProducts& body) = 0;
  virtual void run(const MergeFactors& body) = 0;
  virtual void run(const TensorNorms& body) = 0;
  virtual void run(const DirectionSum& body) = 0;
  virtual void run(const MergeGain& body) = 0;
  virtual void run(const Combine& body) = 0;
};

}  // namespace diloco::kernels::cuda
