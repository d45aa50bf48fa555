// A Launcher that hands every body to one function template, Derived::launch().
#pragma once

#include "diloco/kernels/cuda/launcher.h"

namespace diloco::test {

template <class Derived>
class AnyLauncher : public kernels::cuda::Launcher {
 public:
  void run(const kernels::cuda::FragmentDiff& body) override { self().launch(body); }
  void run(const kernels::cuda::FragmentAdopt& body) override { self().launch(body); }
  void run(const kernels::cuda::AdoptEncoded& body) override { self().launch(body); }
  void run(const kernels::cuda::Convert& body) override { self().launch(body); }
  void run(const kernels::cuda::Quantise& body) override { self().launch(body); }
  void run(const kernels::cuda::Dequantise& body) override { self().launch(body); }
  void run(const kernels::cuda::OuterStep& body) override { self().launch(body); }
  void run(const kernels::cuda::MemberNorms& body) override { self().launch(body); }
  void run(const kernels::cuda::MemberProducts& body) override { self().launch(body); }
  void run(const kernels::cuda::MergeFactors& body) override { self().launch(body); }
  void run(const kernels::cuda::TensorNorms& body) override { self().launch(body); }
  void run(const kernels::cuda::DirectionSum& body) override { self().launch(body); }
  void run(const kernels::cuda::MergeGain& body) override { self().launch(body); }
  void run(const kernels::cuda::Combine& body) override { self().launch(body); }

 private:
  friend Derived;
  AnyLauncher() = default;
  Derived& self() { return static_cast<Derived&>(*this); }
};

}  // namespace diloco::test
