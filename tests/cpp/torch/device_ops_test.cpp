// The operators' bodies for a device, run on the CPU, against the CPU bodies, bit for bit: tables, workspaces, dtypes and strides.
// The kernels themselves: kernels/cuda_bodies_test.cpp, merge/cuda_merge_test.cpp.
#include <ATen/ATen.h>
#include <gtest/gtest.h>

#include "diloco/base/errors.h"
#include "diloco/codec/codec.h"
#include "diloco/fragment/plan.h"
#include "diloco/merge/newton_schulz.h"
#include "diloco/torch/device/tensor_merger.h"
#include "diloco/torch/ops/device_ops.h"
#include "diloco/torch/ops/iso_ops.h"
#include "diloco/torch/ops/ops.h"
#include "kernels/host_launcher.h"

namespace diloco {
namespace {

const std::vector<std::vector<std::int64_t>> kShapes = {{64, 70}, {5}, {}, {0, 3}, {33, 1}, {100, 3}, {4097}};

class DeviceOps : public testing::Test {
 protected:
  DeviceOps() { lay_out({1, 0}); }

  // The tensors' codecs in turn.
  void lay_out(const std::vector<std::int64_t>& codecs) {
    at::manual_seed(1);
    for (auto* list : {&numels_, &offsets_, &codecs_}) list->clear();
    rda_.clear();
    numel_ = 0;
    std::int64_t bytes = 0;
    for (std::size_t i = 0; i < kShapes.size(); ++i) {
      numels_.push_back(at::empty(kShapes[i]).numel());
      codecs_.push_back(codecs[i % codecs.size()]);
      rda_.push_back(kShapes[i].size() > 1);
      offsets_.push_back(bytes);
      const std::uint64_t size = codec_bytes(static_cast<Codec>(codecs_.back()), static_cast<std::uint64_t>(numels_.back()));
      bytes = (bytes + static_cast<std::int64_t>(size) + 63) / 64 * 64;
      numel_ += numels_.back();
    }
    bytes_ = bytes;
  }

  std::vector<at::Tensor> table(const std::vector<at::ScalarType>& types = {at::kFloat}) const {
    std::vector<at::Tensor> out;
    for (std::size_t i = 0; i < kShapes.size(); ++i) out.push_back(at::randn(kShapes[i]).to(types[i % types.size()]));
    return out;
  }
  static std::vector<at::Tensor> copies(const std::vector<at::Tensor>& tensors) {
    std::vector<at::Tensor> out;
    for (const at::Tensor& tensor : tensors) out.push_back(tensor.clone());
    return out;
  }
  static void expect_equal(const std::vector<at::Tensor>& found, const std::vector<at::Tensor>& wanted) {
    for (std::size_t i = 0; i < found.size(); ++i) EXPECT_TRUE(at::equal(found[i], wanted[i])) << i;
  }
  at::Tensor payload() const {
    at::Tensor out = at::zeros({bytes_}, at::kByte);
    ops::fragment_encode(at::randn({numel_}), out, offsets_, numels_, codecs_);
    return out;
  }

  test::HostLauncher launcher_;
  std::vector<std::int64_t> numels_, offsets_, codecs_;
  c10::List<bool> rda_;
  std::int64_t numel_ = 0, bytes_ = 0;
};

TEST_F(DeviceOps, DiffOfEveryDtypeInOneLaunch) {
  std::vector<at::Tensor> params = table({at::kFloat, at::kBFloat16, at::kHalf, at::kDouble});
  params[0] = at::randn({70, 64}).t();  // strided
  const std::vector<at::Tensor> anchors = table();
  at::Tensor found = at::zeros({bytes_}, at::kByte), wanted = found.clone();
  device_ops::fragment_diff(launcher_, params, anchors, found, offsets_, codecs_);
  ops::fragment_diff(params, anchors, wanted, offsets_, codecs_);
  EXPECT_TRUE(at::equal(found, wanted));
  EXPECT_EQ(launcher_.launches, 1);
}

TEST_F(DeviceOps, AdoptOfEveryFormulaAndDtypeInOneLaunch) {
  for (const char* formula : {"overwrite", "blend", "rebase"}) {
    for (const bool finite : {true, false}) {
      std::vector<at::Tensor> params = table({at::kFloat, at::kBFloat16, at::kHalf, at::kDouble}), anchors = table();
      params[5] = at::randn({3, 100}).t();
      const std::vector<at::Tensor> next = table({at::kFloat, at::kBFloat16}), sent = table({at::kBFloat16, at::kFloat});
      auto wanted_params = copies(params), wanted_anchors = copies(anchors);
      const at::Tensor flag = at::scalar_tensor(finite, at::kBool);
      launcher_.launches = 0;
      device_ops::fragment_adopt(launcher_, params, anchors, next, at::TensorList(sent), formula, 0.25, flag);
      ops::fragment_adopt(wanted_params, wanted_anchors, next, at::TensorList(sent), formula, 0.25, flag);
      expect_equal(params, wanted_params);
      expect_equal(anchors, wanted_anchors);
      EXPECT_EQ(launcher_.launches, 1);
    }
  }
}

TEST_F(DeviceOps, EncodeAndNorms) {
  const at::Tensor dense = at::randn({numel_});
  at::Tensor found = at::zeros({bytes_}, at::kByte), wanted = found.clone();
  device_ops::fragment_encode(launcher_, dense, found, offsets_, numels_, codecs_);
  ops::fragment_encode(dense, wanted, offsets_, numels_, codecs_);
  EXPECT_TRUE(at::equal(found, wanted));
  EXPECT_TRUE(at::equal(device_ops::fragment_norms(launcher_, found, offsets_, numels_, codecs_),
                        ops::fragment_norms(found, offsets_, numels_, codecs_)));
}

TEST_F(DeviceOps, Merges) {
  for (const std::int64_t members : {1, 2, 5, 9}) {
    std::vector<at::Tensor> payloads;
    for (std::int64_t m = 0; m < members; ++m) payloads.push_back(payload());
    const at::Tensor weights = at::rand({members}, at::kDouble) + 0.1;
    at::Tensor found = at::empty({numel_}), wanted = at::empty({numel_});
    device_ops::mean_merge(launcher_, payloads, weights, found, offsets_, numels_, codecs_);
    ops::mean_merge(payloads, weights, wanted, offsets_, numels_, codecs_);
    EXPECT_TRUE(at::equal(found, wanted)) << members;
    ops::rda_merge(payloads, weights, wanted, offsets_, numels_, codecs_, rda_, false);
    launcher_.launches = 0;
    device_ops::rda_merge(launcher_, payloads, weights, found, offsets_, numels_, codecs_, rda_, false);
    EXPECT_TRUE(at::equal(found, wanted)) << members;
    EXPECT_EQ(launcher_.launches, 5);
    device_ops::rda_merge(launcher_, payloads, weights, found, offsets_, numels_, codecs_, rda_, true);
    EXPECT_TRUE(at::allclose(found, wanted, 1e-6, 1e-7)) << members;
    EXPECT_EQ(launcher_.launches, members <= 8 ? 8 : 10);
  }
}

// Each codec with its own kernel, decoded before a merge.
TEST_F(DeviceOps, CodecsInBlocks) {
  lay_out({2, 3, 0, 3, 1, 2, 3});
  const auto params = table(), anchors = table();
  at::Tensor found = at::zeros({bytes_}, at::kByte), wanted = found.clone();
  device_ops::fragment_diff(launcher_, params, anchors, found, offsets_, codecs_);
  ops::fragment_diff(params, anchors, wanted, offsets_, codecs_);
  EXPECT_TRUE(at::equal(found, wanted));
  at::Tensor decoded = at::empty({numel_}), wanted_decoded = at::empty({numel_});
  device_ops::fragment_decode(launcher_, found, decoded, offsets_, numels_, codecs_);
  ops::fragment_decode(wanted, wanted_decoded, offsets_, numels_, codecs_);
  EXPECT_TRUE(at::equal(decoded, wanted_decoded));
  EXPECT_TRUE(at::equal(device_ops::fragment_norms(launcher_, found, offsets_, numels_, codecs_),
                        ops::fragment_norms(found, offsets_, numels_, codecs_)));
  const std::vector<at::Tensor> payloads = {payload(), payload(), payload()};
  const at::Tensor weights = at::tensor({1.0, 2.0, 0.5}, at::kDouble);
  device_ops::rda_merge(launcher_, payloads, weights, decoded, offsets_, numels_, codecs_, rda_, false);
  ops::rda_merge(payloads, weights, wanted_decoded, offsets_, numels_, codecs_, rda_, false);
  EXPECT_TRUE(at::equal(decoded, wanted_decoded));

  codecs_.back() = static_cast<std::int64_t>(Codec::kRetiredTopK);
  EXPECT_THROW(device_ops::fragment_encode(launcher_, at::randn({numel_}), at::zeros({bytes_}, at::kByte), offsets_, numels_, codecs_),
               c10::ValueError);
}

TEST_F(DeviceOps, OuterSteps) {
  for (const char* settings : {"outer_lr=0.7", "outer_optimizer=nesterov outer_lr=0.7 outer_momentum=0.9",
                               "outer_optimizer=adam outer_lr=0.3 outer_momentum=0.9",
                               "outer_optimizer=delayed_nesterov outer_momentum=0.9 outer_delay=2 outer_delay_c=0.5"}) {
    const std::int64_t arrays = std::string(settings).find("optimizer") == std::string::npos ? 0 : std::string(settings).find("=nest") != std::string::npos ? 1 : 2;
    at::Tensor theta = at::randn({numel_}), state = at::zeros({arrays * numel_}), wanted = theta.clone(), wanted_state = state.clone();
    const auto given = [arrays](const at::Tensor& s) { return arrays > 0 ? std::optional<at::Tensor>(s) : std::nullopt; };
    for (std::int64_t step = 0; step < 4; ++step) {
      const at::Tensor gradient = at::randn({numel_});
      device_ops::outer_step(launcher_, gradient, theta, given(state), settings, step);
      ops::outer_step(gradient, wanted, given(wanted_state), settings, step);
    }
    EXPECT_TRUE(at::equal(theta, wanted)) << settings;
    EXPECT_TRUE(at::equal(state, wanted_state)) << settings;
  }
}

TEST_F(DeviceOps, RefuseWhatTheCpuBodiesRefuse) {
  at::Tensor out = at::empty({numel_});
  EXPECT_THROW(device_ops::mean_merge(launcher_, {}, at::ones({0}, at::kDouble), out, offsets_, numels_, codecs_), c10::ValueError);
  EXPECT_THROW(device_ops::mean_merge(launcher_, {payload()}, at::ones({1}), out, offsets_, numels_, codecs_), c10::ValueError);
  const std::vector<at::Tensor> many(257, payload());
  EXPECT_THROW(device_ops::mean_merge(launcher_, many, at::ones({257}, at::kDouble), out, offsets_, numels_, codecs_), c10::ValueError);
  EXPECT_EQ(launcher_.launches, 0);
}

// The syncer's merge with the arithmetic of the operators: what it publishes has the same bytes.
class DeviceMerger : public testing::TestWithParam<std::string> {};
INSTANTIATE_TEST_SUITE_P(Outer, DeviceMerger, testing::Values("sgd", "nesterov", "adam"), [](const auto& info) { return info.param; });

MergeJob job_of(const Settings& settings, double poison = 1.0) {
  Layout layout;
  for (std::size_t i = 0; i < kShapes.size(); ++i) {
    layout.tensors.push_back({"t" + std::to_string(i), kShapes[i], i % 2 ? Dtype::kBf16 : Dtype::kF32, {}});
  }
  const Plan plan = make_plan(layout, Fragmenter::kBalanced, 1);
  MergeJob job;
  job.in = payload_layout(layout, plan, 0, PayloadKind::kContribution, settings);
  job.out = payload_layout(layout, plan, 0, PayloadKind::kImage, settings);
  job.use_rda = rda_segments(layout, job.in, settings);
  job.outer = outer_options(settings);
  const auto filled = [](std::uint64_t floats) {
    auto buffer = Buffer::make(floats * sizeof(float));
    const at::Tensor values = at::randn({static_cast<std::int64_t>(floats)});
    std::memcpy(buffer->data(), values.data_ptr(), values.nbytes());
    return buffer;
  };
  auto state = std::make_shared<FragmentState>();
  state->version = {3, 7};
  state->theta = filled(job.in.numel);
  if (outer_state_floats(job.outer) > 0) {
    state->outer_state = filled(job.in.numel * outer_state_floats(job.outer));
    for (std::uint64_t i = 0; i < job.in.numel * outer_state_floats(job.outer); ++i) state->outer_state->f32()[i] = std::abs(state->outer_state->f32()[i]);
  }
  state->outer_steps = 7;
  job.previous = state;
  job.next_version = {3, 8};
  job.chunk_bytes = 4096;
  for (int m = 0; m < 3; ++m) {
    auto payload = Buffer::make(job.in.bytes);
    const at::Tensor dense = at::randn({static_cast<std::int64_t>(job.in.numel)}) * (m == 1 ? poison : 1.0);
    encode_payload(job.in, static_cast<const float*>(dense.data_ptr()), payload->data());
    const ScreenResult screened = screen(job.in, payload->data());
    job.members.push_back({"m" + std::to_string(m), payload, 1.0 + m, screened.norms, nullptr});
  }
  return job;
}

Settings settings_of(const std::string& outer) {
  Settings settings;
  settings.set("outer_optimizer", outer);
  if (outer != "sgd") settings.set("outer_momentum", "0.9");
  settings.validate();
  return settings;
}

TEST_P(DeviceMerger, FollowsTheRoundsRateShareAndIsotropicTensors) {
  at::manual_seed(2);
  const Settings settings = settings_of(GetParam());
  MergeJob job = job_of(settings);
  job.outer.lr = 0.3f;  // as after `diloco ctl set`
  job.share = 0.5;
  job.use_rda.assign(job.use_rda.size(), false);
  job.iso.gain = 2.0f;
  for (std::size_t i = 0; i < job.in.segments.size(); ++i) {
    job.iso.tensors.push_back({i, MatrixStack::of(kShapes[job.in.segments[i].tensor])});
  }
  BufferPool pool(0);
  const MergeResult found = run_merge(job, pool, serially, open_merge_device("cpu", {}).merge), wanted = run_merge(job);
  ASSERT_TRUE(found.ok && wanted.ok);
  for (std::uint64_t i = 0; i < job.in.numel; ++i) ASSERT_NEAR(found.next->theta->f32()[i], wanted.next->theta->f32()[i], 1e-5) << i;
}

TEST(Isotropic, TheBodyForDevicesAgreesWithTheCpus) {
  at::manual_seed(3);
  at::Tensor experts = at::randn({3, 20, 12});
  experts[1].zero_();
  for (const at::Tensor& matrices : {experts, experts.mT(), at::randn({8, 3, 3, 3}), at::randn({9}), at::randn({6, 5}) * 1e30,
                                     at::randn({6, 5}) * 1e-30, at::zeros({0, 4})}) {
    const MatrixStack stack = MatrixStack::of(matrices.sizes().vec(), IsoVersion::kNewtonSchulz);
    const at::Tensor found = ops::iterated(matrices, stack, {.gain = 2.0F}, at::kFloat);
    const at::Tensor wanted = matrices.clone(at::MemoryFormat::Contiguous);
    newton_schulz(wanted.data_ptr<float>(), stack, 2.0f, serially);
    ASSERT_EQ(found.sizes(), matrices.sizes());
    EXPECT_TRUE(found.is_contiguous());
    EXPECT_LE((found - wanted).to(at::kDouble).norm().item<double>(), 1e-4 * wanted.to(at::kDouble).norm().item<double>());
  }
}

TEST_P(DeviceMerger, PublishesTheBytesOfTheSyncersMerge) {
  at::manual_seed(2);
  const Settings settings = settings_of(GetParam());
  const MergeJob job = job_of(settings);
  BufferPool pool(0);
  const MergeResult found = run_merge(job, pool, serially, open_merge_device("cpu", {}).merge), wanted = run_merge(job);
  ASSERT_TRUE(found.ok && wanted.ok);
  EXPECT_TRUE(std::ranges::equal(found.image.bytes->bytes(), wanted.image.bytes->bytes()));
  const auto same = [](const BufferPtr& a, const BufferPtr& b) { return std::memcmp(a->data(), b->data(), b->size()) == 0; };
  EXPECT_TRUE(same(found.next->theta, wanted.next->theta));
  if (wanted.next->outer_state) {
    EXPECT_TRUE(same(found.next->outer_state, wanted.next->outer_state));
  }
  EXPECT_EQ(found.next->version, wanted.next->version);
  EXPECT_EQ(found.next->outer_steps, wanted.next->outer_steps);
  EXPECT_NEAR(found.delta_norm, wanted.delta_norm, 1e-12 * wanted.delta_norm);
}

TEST_P(DeviceMerger, NamesTheMemberThatWouldMakeTheNextStateInfinite) {
  at::manual_seed(3);
  const Settings settings = settings_of(GetParam());
  MergeJob job = job_of(settings, 1e30);
  job.outer.lr = 1.0f;
  for (std::uint64_t i = 0; i < job.in.numel; ++i) job.previous->theta->f32()[i] = 3.4e38f;
  BufferPool pool(0);
  const MergeResult found = run_merge(job, pool, serially, open_merge_device("cpu", {}).merge), wanted = run_merge(job);
  EXPECT_EQ(found.ok, wanted.ok);
  EXPECT_EQ(found.largest_member, wanted.largest_member);
}

TEST(DeviceMergerOf, RefusesADeviceThatIsNotThere) {
  EXPECT_THROW(open_merge_device("graphics card", {}), ConfigError);
  if (!at::hasCUDA()) {
    EXPECT_THROW(open_merge_device("cuda", {}), ConfigError);
  }
}

}  // namespace
}  // namespace diloco
