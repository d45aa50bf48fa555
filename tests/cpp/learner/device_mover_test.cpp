// The same model twice, in host memory and behind a ring of small slabs: both must stage and adopt the same values.
#include <gtest/gtest.h>

#include <algorithm>
#include <cmath>
#include <limits>
#include <random>
#include <stdexcept>
#include <vector>

#include "diloco/learner/mover.h"
#include "learner/ring_store.h"
#include "normal.h"

namespace diloco::device_mover_test {
namespace {

using testing::RingStore;

const std::vector<testing::NamedShape> kShapes{{"a", {300, 90}}, {"b", {130, 3}}, {"c", {17}},
                                               {"d", {0, 4}},    {"e", {1, 1}},   {"host", {50}}};
constexpr std::size_t kNoRing = 0, kSmallRing = 2, kLargeRing = 8;

std::vector<testing::NamedShape> shapes_in(Dtype dtype) {
  std::vector<testing::NamedShape> shapes = kShapes;
  for (testing::NamedShape& shape : shapes) shape.dtype = dtype;
  return shapes;
}

struct Side {
  std::shared_ptr<RingStore> store;
  std::vector<Piece> contribution, image;
  PayloadLayout image_layout;
  StagedImage staged;
  Mover mover{store};
  std::mt19937 random{3};

  Side(std::size_t slabs, WireDtype up, WireDtype down = WireDtype::kF32, bool with_kernels = true, Dtype dtype = Dtype::kF32)
      : store(std::make_shared<RingStore>(shapes_in(dtype), slabs, with_kernels)) {
    Settings settings;
    settings.wire_dtype = up;
    settings.downlink_dtype = down;
    Plan plan = make_plan(store->layout(), Fragmenter::kBalanced, 1);
    plan.fragments[0].rows = {{0, {11, 261}}};  // the other rows are never to be touched
    const PayloadLayout sent = payload_layout(store->layout(), plan, 0, PayloadKind::kContribution, settings);
    image_layout =
        payload_layout(store->layout(), plan, 0, settings.sends_changes() ? PayloadKind::kChange : PayloadKind::kImage, settings);
    mover.append_pieces(store->layout(), sent, &contribution);
    mover.append_pieces(store->layout(), image_layout, &image);
    staged.bytes = Buffer::make(sent.bytes);
  }
  void train(float rate = 1.0f) {
    for (auto& tensor : store->values) {
      for (float& value : tensor) value += rate * test::Normal()(random);
      kernels::round_to(store->precision(0), tensor.data(), tensor.size(), tensor.data());
    }
  }
  void stage(const Loss& loss = {}) {
    const StageInto into{contribution, {staged.bytes->data(), staged.bytes->size()}, loss, &staged, 4096};
    mover.stage({&into, 1});
  }
  AdoptFragment adoption(AdoptFormula formula, bool change) {
    std::vector<float> values(image_layout.numel);
    for (float& value : values) value = test::Normal()(random);
    const auto bytes = Buffer::make(image_layout.bytes);
    encode_payload(image_layout, values.data(), bytes->data());
    return {0, {}, formula, 0.25f, bytes, change, staged.bytes, false};
  }
  void prepare(const AdoptFragment& action) { mover.device()->prepare({{action, mover.device_items(image, contribution), {}}}); }
  std::vector<std::vector<float>> anchors() {
    std::vector<std::vector<float>> out = store->values;
    for (std::uint32_t i = 0; i < out.size(); ++i) mover.copy_anchor(i, out[i].data());
    return out;
  }
};

TEST(DeviceMover, StagesTheBytesOfTheHostInEveryCodecThroughAnyRing) {
  for (const WireDtype codec : {WireDtype::kF32, WireDtype::kBf16, WireDtype::kInt8, WireDtype::kInt4}) {
    for (const std::size_t slabs : {kSmallRing, kLargeRing}) {
      const std::vector<float> residual(30000, 0.25f);
      std::vector<float> left(residual.size()), left_by_ring(residual.size());
      Side host(kNoRing, codec), ring(slabs, codec);
      for (std::uint64_t seed = 0; seed < 2; ++seed) {
        host.train();
        ring.train();
        host.stage({residual.data(), left.data(), seed, 0});
        ring.stage({residual.data(), left_by_ring.data(), seed, 0});
        EXPECT_TRUE(ring.mover.under_way());
        host.train();
        ring.train();  // the next step runs beside the worker
        ring.mover.finish();
        EXPECT_TRUE(std::ranges::equal(host.staged.bytes->bytes(), ring.staged.bytes->bytes()));
        EXPECT_EQ(host.staged.checksums, ring.staged.checksums);
        EXPECT_EQ(left, left_by_ring);
        EXPECT_TRUE(ring.staged.finite);
      }
      EXPECT_EQ(ring.mover.device()->wanted_bytes() > 0, slabs == kSmallRing);
      ring.store->values[0][5000] = std::numeric_limits<float>::infinity();
      ring.stage();
      ring.mover.finish();
      EXPECT_FALSE(ring.staged.finite);
    }
  }
}

constexpr WireDtype kWithKernels[] = {WireDtype::kF32, WireDtype::kBf16, WireDtype::kInt8, WireDtype::kInt4};

TEST(DeviceMover, KernelsStageTheBytesOfTheHostAndFindWhatIsNotFinite) {
  using Limits = std::numeric_limits<float>;
  for (const WireDtype codec : kWithKernels) {
    Side host(kNoRing, codec), ring(kSmallRing, codec);
    host.train();
    ring.train();
    std::uint64_t seed = 0;
    // The largest float is finite, but some codecs round it up.
    for (const float odd : {Limits::max(), Limits::infinity(), Limits::quiet_NaN(), 1e38f, 1.0f}) {
      const int launches = ring.store->launcher.launches;
      for (Side* side : {&host, &ring}) {
        side->store->values[0][15000] = odd;
        side->stage({nullptr, nullptr, seed, 0});
        side->mover.finish();
      }
      EXPECT_TRUE(std::ranges::equal(host.staged.bytes->bytes(), ring.staged.bytes->bytes()));
      EXPECT_EQ(host.staged.checksums, ring.staged.checksums);
      std::vector<float> decoded(host.contribution[0].numel);
      decode(host.contribution[0].codec, host.staged.bytes->data(), decoded.size(), decoded.data());
      EXPECT_EQ(host.staged.finite, std::ranges::all_of(decoded, [](float value) { return std::isfinite(value); })) << odd;
      EXPECT_EQ(ring.staged.finite, host.staged.finite) << odd;
      EXPECT_GT(ring.store->launcher.launches, launches);
      EXPECT_EQ(ring.mover.device()->kernel_passes(), ++seed);
    }
    EXPECT_TRUE(ring.mover.device()->take_notices().empty());
  }
}

TEST(DeviceMover, CountsEveryPassOnTheHostAndGivesItsReasonOnce) {
  std::vector<float> left(30000);
  const auto expect = [](Side&& ring, const Loss& loss, const char* reason) {
    for (int i = 0; i < 2; ++i) {
      ring.stage(loss);
      ring.mover.finish();
    }
    EXPECT_EQ(ring.mover.device()->host_passes(), 2u);
    EXPECT_EQ(ring.mover.device()->kernel_passes(), 0u);
    const std::vector<Log> notices = ring.mover.device()->take_notices();
    ASSERT_EQ(notices.size(), 1u);
    EXPECT_NE(notices[0].text.find(reason), std::string::npos) << notices[0].text;
  };
  expect(Side(kLargeRing, WireDtype::kInt4), {nullptr, left.data()}, "error_feedback");
  expect(Side(kLargeRing, WireDtype::kInt4, WireDtype::kInt4, false), {}, "there are no kernels");
}

enum class Preparation { kNone, kOfThis, kOfAnother, kTooLarge };

void expect_the_adoption_of_the_host(AdoptFormula formula, WireDtype up, WireDtype down, Preparation preparation, bool half = false) {
  const std::size_t slabs = preparation == Preparation::kTooLarge ? kSmallRing : kLargeRing;
  Side host(kNoRing, up, down), without_kernels(slabs, up, down, false), ring(slabs, up, down);
  std::uint64_t waits = 0;
  for (Side* side : {&host, &without_kernels, &ring}) {
    side->train();
    side->stage();
    side->mover.finish();
    const AdoptFragment other = side->adoption(formula, down != WireDtype::kF32 && down != WireDtype::kBf16);
    AdoptFragment action = side->adoption(formula, other.change);
    action.half = half;
    if (side != &host && preparation != Preparation::kNone) side->prepare(preparation == Preparation::kOfAnother ? other : action);
    side->train();
    side->mover.finish();
    waits = ring.mover.device()->waits();
    side->mover.adopt(action, side->image, side->contribution);
  }
  EXPECT_EQ(host.anchors(), ring.anchors());
  EXPECT_EQ(host.anchors(), without_kernels.anchors());
  if (half) {
    auto rounded = host.anchors();
    for (auto& tensor : rounded) kernels::round_to_bf16(tensor.data(), tensor.size());
    EXPECT_EQ(rounded[1], host.anchors()[1]);
    EXPECT_NE(rounded[2], host.anchors()[2]);  // a vector
  }
  EXPECT_EQ(ring.store->values, without_kernels.store->values);
  EXPECT_EQ(ring.mover.device()->kernel_passes(), 2u);
  EXPECT_EQ(ring.mover.device()->waits() == waits, preparation == Preparation::kOfThis);
  const bool exact = preparation != Preparation::kOfThis || formula == AdoptFormula::kOverwrite;
  float furthest = 0.0f;
  for (std::size_t tensor = 0; tensor < host.store->values.size(); ++tensor) {
    for (std::size_t i = 0; i < host.store->values[tensor].size(); ++i) {
      furthest = std::max(furthest, std::abs(host.store->values[tensor][i] - ring.store->values[tensor][i]));
    }
  }
  EXPECT_LE(furthest, exact ? 0.0f : 16 * std::numeric_limits<float>::epsilon());  // two roundings of values below 16
}

TEST(DeviceMover, AdoptsAsTheHostDoesAndWaitsOnlyWithoutAPreparation) {
  for (const AdoptFormula formula : {AdoptFormula::kOverwrite, AdoptFormula::kBlend, AdoptFormula::kRebase}) {
    for (const WireDtype down : {WireDtype::kF32, WireDtype::kBf16, WireDtype::kInt8}) {
      for (const Preparation how : {Preparation::kNone, Preparation::kOfThis, Preparation::kOfAnother, Preparation::kTooLarge}) {
        expect_the_adoption_of_the_host(formula, WireDtype::kInt4, down, how);
      }
    }
  }
}

TEST(DeviceMover, RoundsTheMatricesOfAHalfVersion) {
  for (const AdoptFormula formula : {AdoptFormula::kOverwrite, AdoptFormula::kBlend, AdoptFormula::kRebase}) {
    for (const Preparation how : {Preparation::kNone, Preparation::kOfThis})
      expect_the_adoption_of_the_host(formula, WireDtype::kInt4, WireDtype::kInt4, how, true);
  }
}

TEST(DeviceMover, RebasesFromTwoPayloadsOfEveryCodec) {
  for (const WireDtype codec : kWithKernels) {
    for (const Preparation how : {Preparation::kNone, Preparation::kOfThis})
      expect_the_adoption_of_the_host(AdoptFormula::kRebase, codec, codec, how);
  }
}

void expect_the_16_bits_of_the_host(Dtype dtype, AdoptFormula formula, WireDtype up) {
  constexpr WireDtype kDown = WireDtype::kInt8;
  Side host(kNoRing, up, kDown, true, dtype), without_kernels(kLargeRing, up, kDown, false, dtype),
      ring(kLargeRing, up, kDown, true, dtype);
  for (Side* side : {&host, &without_kernels, &ring}) {
    const auto round = [&](AdoptFormula how) {
      side->stage();
      side->mover.finish();
      AdoptFragment action = side->adoption(how, true);
      action.blend_alpha = 0.75f;
      if (side != &host) side->prepare(action);
      side->mover.adopt(action, side->image, side->contribution);
    };
    round(AdoptFormula::kOverwrite);
    side->stage();
    side->mover.finish();
    std::vector<float> sent(side->contribution[0].numel);
    decode(side->contribution[0].codec, side->staged.bytes->data(), sent.size(), sent.data());
    EXPECT_EQ(std::ranges::count(sent, 0.0f), std::ssize(sent));
    side->train(1e-3f);  // Many elements do not move.
    round(formula);
  }
  for (Side* side : {&without_kernels, &ring}) {
    EXPECT_TRUE(std::ranges::equal(host.staged.bytes->bytes(), side->staged.bytes->bytes()));
    EXPECT_EQ(host.anchors(), side->anchors());
  }
  EXPECT_EQ(ring.store->values, without_kernels.store->values);
  const bool corrected = formula == AdoptFormula::kRebase;
  EXPECT_EQ(ring.store->corrected > 0, corrected);
  const std::vector<float>&wanted = host.store->values[0], &found = ring.store->values[0];
  std::size_t different = 0;
  for (std::size_t i = 0; i < wanted.size(); ++i) different += wanted[i] != found[i];
  EXPECT_LE(different, corrected ? wanted.size() / 1000 : 0);  // A correction has other roundings of f32.
}

TEST(DeviceMover, KeepsTheRoundingOf16BitParametersOutOfContributionsAsTheHostDoes) {
  for (const Dtype dtype : {Dtype::kBf16, Dtype::kF16}) {
    for (const WireDtype up : kWithKernels) expect_the_16_bits_of_the_host(dtype, AdoptFormula::kRebase, up);
    expect_the_16_bits_of_the_host(dtype, AdoptFormula::kBlend, WireDtype::kBf16);
    expect_the_16_bits_of_the_host(dtype, AdoptFormula::kOverwrite, WireDtype::kInt4);
  }
}

TEST(DeviceMover, KernelsPutTheAnchorsBackOverValuesThatAreNotFinite) {
  Side ring(kSmallRing, WireDtype::kInt4);
  ring.mover.adopt(ring.adoption(AdoptFormula::kOverwrite, false), ring.image, {});
  const auto adopted = ring.store->values;
  ring.store->values[0][15000] = std::numeric_limits<float>::quiet_NaN();
  ring.mover.adopt({0, {}, AdoptFormula::kOverwrite, 0.0f, nullptr, false, nullptr, true}, ring.image, {});
  EXPECT_EQ(ring.store->values, adopted);
  EXPECT_EQ(ring.anchors(), adopted);
  EXPECT_EQ(ring.mover.device()->kernel_passes(), 2u);
}

// A rank that holds `box` of a matrix adopts a change onto zeros.
void expect_the_change_of_its_box(const Box& box, std::size_t slabs, bool prepared) {
  constexpr std::int64_t kColumns = 77;
  const Layout layout{{{"a", {400, kColumns}, Dtype::kF32, {}}, {"host", {5}, Dtype::kF32, {}}}};
  const Part part{box, {{0}, {5}}};
  const Plan plan = make_plan(layout, Fragmenter::kBalanced, 1);
  Settings settings;
  settings.downlink_dtype = WireDtype::kInt4;
  const PayloadLayout change = payload_layout(layout, plan, 0, PayloadKind::kChange, settings);
  const PayloadLayout image = payload_layouts(layout, plan, settings, part)[0][static_cast<std::size_t>(PayloadKind::kImage)];
  std::vector<float> values(change.numel), expected;
  std::mt19937 random(1);
  for (float& value : values) value = test::Normal()(random);
  std::vector<std::byte> whole(change.bytes);
  encode_payload(change, values.data(), whole.data());
  decode_payload(change, whole.data(), values.data());
  for (std::int64_t row = box.offset[0]; row < box.offset[0] + box.shape[0]; ++row) {
    std::copy_n(values.begin() + row * kColumns + box.offset[1], box.shape[1], std::back_inserter(expected));
  }
  const PartMap map(layout, change, part);
  const BufferPtr cut = Buffer::make(map.bytes());
  map.gather(whole.data(), 0, {cut->data(), cut->size()});

  const auto store = std::make_shared<RingStore>(std::vector<testing::NamedShape>{{"a", box.shape}, {"host", {5}}}, slabs);
  Mover mover(store);
  std::vector<Piece> pieces;
  mover.append_pieces(layout, image, &pieces);
  std::optional<PartOfChange> scattered;
  if (!point_into_change(layout, change, part, pieces)) scattered.emplace(layout, change, part, image);
  const AdoptFragment action{0, {}, AdoptFormula::kRebase, 0.0f, cut, true, nullptr, false};
  if (prepared) mover.device()->prepare({{action, mover.device_items(pieces), scattered}});
  mover.adopt(action, pieces, {}, scattered ? &*scattered : nullptr);
  std::vector<float> anchor(expected.size());
  mover.copy_anchor(0, anchor.data());
  EXPECT_EQ(store->values[0], expected);
  EXPECT_EQ(anchor, expected);
  if (slabs == kNoRing) return;
  EXPECT_EQ(box.shape[1] == kColumns ? mover.device()->kernel_passes() : mover.device()->host_passes(), 1u);
}

TEST(DeviceMover, ARankDecodesItsShardFromTheBlocksThatCoverIt) {
  const std::vector<Box> boxes{{{0, 0}, {70, 77}}, {{53, 0}, {1, 77}}, {{71, 0}, {250, 77}}, {{333, 0}, {67, 77}}, {{0, 7}, {400, 9}}};
  for (const Box& box : boxes) {
    expect_the_change_of_its_box(box, kNoRing, false);
    expect_the_change_of_its_box(box, kSmallRing, false);
    expect_the_change_of_its_box(box, kLargeRing, true);
  }
}

TEST(DeviceMover, AFailedCopyIsNeverReportedAsFinished) {
  Side ring(kLargeRing, WireDtype::kBf16);
  ring.store->lost = true;
  const auto copy = [&] {
    ring.stage();  // It throws already if the worker fails before the last slab is filled.
    ring.mover.finish();
  };
  EXPECT_THROW(copy(), std::runtime_error);
  EXPECT_THROW(ring.mover.finish(), std::runtime_error);
}

}  // namespace
}  // namespace diloco::device_mover_test
