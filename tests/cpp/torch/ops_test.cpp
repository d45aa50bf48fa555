// A schema with a mistake ends the process when the library loads, so that this program starts at all is a test too.
#include <ATen/ATen.h>
#include <ATen/core/dispatch/Dispatcher.h>
#include <gtest/gtest.h>

#include "diloco/torch/ops/ops.h"

namespace diloco {
namespace {

TEST(Ops, AreRegisteredForTheCpu) {
  for (const char* name : {"fragment_diff", "fragment_adopt", "fragment_encode", "fragment_decode", "fragment_norms", "mean_merge", "rda_merge", "outer_step"}) {
    const auto handle = c10::Dispatcher::singleton().findSchema({std::string("diloco::") + name, ""});
    ASSERT_TRUE(handle.has_value()) << name;
    EXPECT_TRUE(handle->hasKernelForDispatchKey(c10::DispatchKey::CPU)) << name;
  }
}

TEST(Ops, DiffAndAdoptWorkOnTablesOfTensors) {
  std::vector<at::Tensor> params{at::full({2, 2}, 1.0f), at::full({3}, 2.0f, at::kBFloat16)};
  std::vector<at::Tensor> anchors{at::full({2, 2}, 4.0f), at::full({3}, 4.0f)};
  at::Tensor out = at::zeros({64 + 6}, at::kByte);
  ops::fragment_diff(params, anchors, out, {0, 64}, {0, 1});
  EXPECT_EQ(static_cast<const float*>(out.data_ptr())[3], 3.0f);
  EXPECT_EQ(out.slice(0, 64, 70).view(at::kBFloat16)[2].item<float>(), 2.0f);

  std::vector<at::Tensor> next{at::full({2, 2}, 8.0f), at::full({3}, 8.0f)};
  ops::fragment_adopt(params, anchors, next, std::nullopt, "overwrite", 0.0, std::nullopt);
  for (int i = 0; i < 2; ++i) {
    EXPECT_TRUE(at::all(params[i] == 8.0f).item<bool>());
    EXPECT_TRUE(at::equal(anchors[i], next[i]));
  }
}

at::Tensor merged_pair(bool rda, std::vector<double> weights, bool alone = false) {
  std::vector<at::Tensor> payloads{at::tensor({3.0f, 0.0f}).view(at::kByte), at::tensor({0.0f, 4.0f}).view(at::kByte)};
  if (alone) payloads.resize(1);
  const auto w = at::tensor(weights, at::kDouble);
  at::Tensor out = at::empty({2});
  if (rda) ops::rda_merge(payloads, w, out, {0}, {2}, {0}, c10::List<bool>({true}), false);
  else ops::mean_merge(payloads, w, out, {0}, {2}, {0});
  return out;
}

// Decoupled DiLoCo, App. D.2, worked out by hand.
TEST(Ops, MergesGiveThePublishedValues) {
  EXPECT_TRUE(at::allclose(merged_pair(false, {1.0, 3.0}), at::tensor({0.75f, 3.0f}), 1e-6));
  EXPECT_TRUE(at::allclose(merged_pair(true, {1.0, 1.0}), at::tensor({2.474874f, 2.474874f}), 1e-6));
  EXPECT_TRUE(at::allclose(merged_pair(true, {1.0, 3.0}), at::tensor({1.185854f, 3.557562f}), 1e-6));
  EXPECT_TRUE(at::equal(merged_pair(true, {2.0}, true), at::tensor({3.0f, 0.0f})));
}

TEST(Ops, OuterStepNeedsItsState) {
  at::Tensor theta = at::ones({3});
  EXPECT_THROW(ops::outer_step(at::ones({3}), theta, std::nullopt, "outer_optimizer=nesterov outer_momentum=0.9", 0), c10::ValueError);
  ops::outer_step(at::ones({3}), theta, std::nullopt, "outer_lr=0.5", 0);
  EXPECT_TRUE(at::all(theta == 0.5f).item<bool>());
}

TEST(Ops, RefuseWithWords) {
  std::vector<at::Tensor> params{at::zeros({4})}, wrong{at::zeros({5})};
  at::Tensor out = at::zeros({16}, at::kByte), small = at::zeros({8}, at::kByte);
  EXPECT_THROW(ops::fragment_diff(params, wrong, out, {0}, {0}), c10::ValueError);
  EXPECT_THROW(ops::fragment_diff(params, params, small, {0}, {0}), c10::ValueError);
  EXPECT_THROW(ops::fragment_diff(params, params, out, {-4}, {0}), c10::ValueError);
  EXPECT_THROW(ops::fragment_adopt(params, params, params, std::nullopt, "average", 0.0, std::nullopt), c10::ValueError);
  at::Tensor merged = at::empty({1});
  const at::Tensor one = at::ones({1}).view(at::kByte), poison = at::full({1}, NAN).view(at::kByte);
  EXPECT_THROW(ops::mean_merge({}, at::zeros({0}, at::kDouble), merged, {0}, {1}, {0}), c10::ValueError);
  EXPECT_THROW(ops::mean_merge({one}, at::zeros({1}, at::kDouble), merged, {0}, {1}, {0}), c10::ValueError);
  EXPECT_THROW(ops::mean_merge({one}, at::ones({1}, at::kDouble), merged, {0}, {2}, {0}), c10::ValueError);
  EXPECT_THROW(ops::mean_merge({poison}, at::ones({1}, at::kDouble), merged, {0}, {1}, {0}), c10::ValueError);
}

}  // namespace
}  // namespace diloco
