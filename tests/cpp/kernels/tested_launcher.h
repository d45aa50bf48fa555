// The launcher of the kernels' tests, which two programs share. diloco_core_tests runs the bodies as g++ compiles them, and
// diloco_ptx_tests runs the PTX that nvcc makes of them.
#pragma once

#include <gtest/gtest.h>

#include <cmath>
#include <string>

#include "diloco/kernels/element.h"
#include "kernels/arrays.h"
#include "kernels/host_launcher.h"
#if defined(DILOCO_TEST_PTX)
#include "ptx/runtime.h"
#endif

namespace diloco::test {

#if defined(DILOCO_TEST_PTX)
using TestedLauncher = ptx::PtxLauncher;
constexpr bool kHasTheCpusNans = false;
#else
using TestedLauncher = HostLauncher;
constexpr bool kHasTheCpusNans = true;
#endif

// Returns the bytes of f32 or bf16 values for a comparison. Where a NaN need not have the CPU's bits, all NaNs become the same one.
inline Bytes comparable(Bytes bytes, bool bf16 = false) {
  if (kHasTheCpusNans) return bytes;
  if (!bf16) return finite_bytes_of(floats_of(bytes));
  for (std::size_t i = 0; i < bytes.size() / 2; ++i) {
    if (std::isnan(kernels::Bf16Element::load(bytes.data(), i))) kernels::Bf16Element::store(bytes.data(), i, std::nanf(""));
  }
  return bytes;
}

// Its tests run once with each order of the threads:
//   INSTANTIATE_TEST_SUITE_P(Threads, TheSuite, kBothOrders, order_name);
class WithTestedLauncher : public ::testing::TestWithParam<Order> {
 protected:
  TestedLauncher launcher_{GetParam()};
};
inline const auto kBothOrders = ::testing::Values(Order::kForward, Order::kBackward);
inline std::string order_name(const ::testing::TestParamInfo<Order>& info) {
  return info.param == Order::kForward ? "Forward" : "Backward";
}

}  // namespace diloco::test
