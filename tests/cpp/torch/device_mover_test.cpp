// The same model twice, its tensors in host memory and "on a device" (streams that record, over the CPU): what is staged and what is
// adopted must have the same bits, and the device's half is taken only when it is done.
#include <ATen/ATen.h>
#include <gtest/gtest.h>

#include <vector>

#include "diloco/codec/codec.h"
#include "diloco/fragment/plan.h"
#include "diloco/learner/mover.h"
#include "diloco/torch/parameter_store.h"
#include "torch/recorded_streams.h"

namespace diloco {
namespace {

using testing::RecordedStreams;

constexpr std::uint64_t kChunk = 4096;

struct Side {
  std::vector<at::Tensor> tensors;
  std::unique_ptr<Mover> mover;
  std::vector<Piece> contribution, image, change;
  StagedImage staged;

  Side(std::shared_ptr<DeviceStreams> streams, WireDtype up, WireDtype down) {
    at::manual_seed(3);
    tensors = {at::randn({70, 90}), at::randn({130, 3}).to(at::kBFloat16), at::randn({17}), at::empty({0, 4})};
    std::vector<NamedParameter> named;
    for (std::size_t i = 0; i < tensors.size(); ++i) named.push_back({std::string(1, static_cast<char>('a' + i)), tensors[i], {}});
    mover = std::make_unique<Mover>(std::make_shared<TorchParameterStore>(std::move(named), std::move(streams)));
    Settings settings;
    settings.num_fragments = 1;
    settings.wire_dtype = up;
    settings.downlink_dtype = down;
    const Layout& layout = mover->store().layout();
    Plan plan = make_plan(layout, Fragmenter::kBalanced, 1);
    plan.fragments[0].rows = {{0, {0, 61}}, {1, {7, 100}}};  // the other rows are never to be touched
    const auto pieces = [&](PayloadKind kind, std::vector<Piece>* out) {
      PayloadLayout payload = payload_layout(layout, plan, 0, kind, settings);
      mover->append_pieces(layout, payload, out);
      return payload;
    };
    staged.bytes = Buffer::make(pieces(PayloadKind::kContribution, &contribution).bytes);
    image_layout = pieces(PayloadKind::kImage, &image);
    change_layout = pieces(PayloadKind::kChange, &change);
  }
  void train() {
    for (at::Tensor& tensor : tensors) tensor.add_(at::randn_like(tensor));
  }
  void stage(const Loss& loss = {}) {
    const StageInto into{contribution, {staged.bytes->data(), staged.bytes->size()}, loss, &staged, kChunk};
    mover->stage({&into, 1});
  }
  std::vector<std::vector<float>> anchors() {
    std::vector<std::vector<float>> out;
    for (std::uint32_t i = 0; i < tensors.size(); ++i) mover->copy_anchor(i, out.emplace_back(tensors[i].numel()).data());
    return out;
  }
  PayloadLayout image_layout, change_layout;
};

struct DeviceMover : public ::testing::TestWithParam<WireDtype> {
  std::vector<std::string> record;
  std::shared_ptr<RecordedStreams> streams = std::make_shared<RecordedStreams>(&record);
};

TEST_P(DeviceMover, StagesTheSameBytesWhichAreThereWhenItIsFinished) {
  Side host(nullptr, GetParam(), WireDtype::kF32), device(streams, GetParam(), WireDtype::kF32);
  for (int step = 0; step < 3; ++step) {
    at::manual_seed(step);
    host.train();
    at::manual_seed(step);
    device.train();
    host.stage();
    EXPECT_FALSE(host.mover->under_way());
    device.stage();
    if (GetParam() == WireDtype::kTopK) {  // no kernel: copied to the host at once, but for what is f32
      device.mover->finish();
    } else {
      ASSERT_TRUE(device.mover->under_way());
      for (at::Tensor& tensor : device.tensors) tensor.add_(1.0);  // the next step; the copies were queued before
      device.mover->finish();
      for (at::Tensor& tensor : host.tensors) tensor.add_(1.0);
    }
    EXPECT_FALSE(device.mover->under_way());
    EXPECT_TRUE(std::ranges::equal(host.staged.bytes->bytes(), device.staged.bytes->bytes()));
    EXPECT_EQ(host.staged.checksums, device.staged.checksums);
    EXPECT_TRUE(device.staged.finite);
    device.mover->finish();  // nothing more
  }
  at::Tensor(device.tensors[0]).view({-1})[5] = std::numeric_limits<float>::infinity();
  device.stage();
  device.mover->finish();
  EXPECT_FALSE(device.staged.finite);
}

TEST_P(DeviceMover, WhatTheOperatorDoesNotKnowIsDoneAtOnce) {
  Side host(nullptr, GetParam(), WireDtype::kF32), device(streams, GetParam(), WireDtype::kF32);
  const std::vector<float> residual(8000, 0.25f);
  std::vector<float> left(8000), left_on_device(8000);
  host.stage({residual.data(), left.data(), 0, 0});
  device.stage({residual.data(), left_on_device.data(), 0, 0});
  EXPECT_FALSE(device.mover->under_way());
  EXPECT_TRUE(std::ranges::equal(host.staged.bytes->bytes(), device.staged.bytes->bytes()));
  EXPECT_EQ(host.staged.checksums, device.staged.checksums);
  EXPECT_EQ(left, left_on_device);
  EXPECT_TRUE(record.empty());
}

TEST_P(DeviceMover, AdoptsTheSameBits) {
  for (const AdoptFormula formula : {AdoptFormula::kOverwrite, AdoptFormula::kBlend, AdoptFormula::kRebase}) {
    for (const WireDtype down : {WireDtype::kBf16, WireDtype::kF32, WireDtype::kInt8}) {
      for (const bool sent : {true, false}) {
        for (const bool readopt : {true, false}) {
          Side host(nullptr, GetParam(), down), device(streams, GetParam(), down);
          const bool change = down == WireDtype::kInt8 && !readopt;
          const PayloadLayout& layout = change ? host.change_layout : host.image_layout;
          std::vector<float> values(layout.numel);
          for (std::size_t i = 0; i < values.size(); ++i) values[i] = static_cast<float>(i % 97) * 0.01f - 0.4f;
          const auto image = Buffer::make(layout.bytes);
          encode_payload(layout, values.data(), image->data());
          for (Side* side : {&host, &device}) {
            at::manual_seed(11);
            side->train();
            side->stage();
            side->mover->finish();
            at::manual_seed(12);
            side->train();
            AdoptFragment action;
            action.formula = formula;
            action.blend_alpha = 0.25f;
            if (!readopt) action.image = image;
            action.change = change;
            if (sent) action.sent = side->staged.bytes;
            side->mover->adopt(action, change ? side->change : side->image, side->contribution);
          }
          EXPECT_EQ(host.anchors(), device.anchors());
          for (std::size_t i = 0; i < host.tensors.size(); ++i) EXPECT_TRUE(at::equal(host.tensors[i], device.tensors[i])) << i;
        }
      }
    }
  }
}

TEST_P(DeviceMover, AnAdoptionTakesNewMemoryOnlyWhileTheDeviceHasNotComePastTheLast) {
  Side device(streams, GetParam(), WireDtype::kF32);
  const auto image = Buffer::make(device.image_layout.bytes);
  AdoptFragment action;
  action.image = image;
  const auto taken = [&] { return std::count(record.begin(), record.end(), "host memory"); };
  device.mover->adopt(action, device.image, {});
  EXPECT_EQ(taken(), 1);
  for (int i = 0; i < 3; ++i) device.mover->adopt(action, device.image, {});
  EXPECT_EQ(taken(), 1);
  streams->keeps_up = false;
  device.mover->adopt(action, device.image, {});
  EXPECT_EQ(taken(), 2);
  streams->keeps_up = true;
  device.mover->adopt(action, device.image, {});
  EXPECT_EQ(taken(), 2);
  EXPECT_EQ(std::count_if(record.begin(), record.end(), [](const std::string& text) { return text.starts_with("host waits"); }), 0);
}

std::string name_of(const ::testing::TestParamInfo<WireDtype>& info) {
  constexpr const char* kNames[] = {"f32", "bf16", "int8", "int4", "topk"};
  return kNames[info.index];
}

INSTANTIATE_TEST_SUITE_P(Codecs, DeviceMover,
                         ::testing::Values(WireDtype::kF32, WireDtype::kBf16, WireDtype::kInt8, WireDtype::kInt4, WireDtype::kTopK), name_of);

}  // namespace
}  // namespace diloco
