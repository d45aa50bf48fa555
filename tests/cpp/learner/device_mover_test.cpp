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

const std::vector<testing::NamedShape> kShapes{{"a", {300, 90}}, {"b", {130, 3}}, {"c", {17}}, {"d", {0, 4}}, {"host", {50}}};
constexpr std::size_t kNoRing = 0, kSmallRing = 2, kLargeRing = 8;

struct Side {
  std::shared_ptr<RingStore> store;
  std::vector<Piece> contribution, image;
  PayloadLayout image_layout;
  StagedImage staged;
  Mover mover{store};
  std::mt19937 random{3};

  Side(std::size_t slabs, WireDtype up, WireDtype down = WireDtype::kF32) : store(std::make_shared<RingStore>(kShapes, slabs)) {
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
  void train() {
    for (auto& tensor : store->values) {
      for (float& value : tensor) value += test::Normal()(random);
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
  for (const WireDtype codec : {WireDtype::kF32, WireDtype::kBf16, WireDtype::kInt8, WireDtype::kInt4, WireDtype::kTopK}) {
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

enum class Preparation { kNone, kOfThis, kOfAnother, kTooLarge };

void expect_the_adoption_of_the_host(AdoptFormula formula, WireDtype down, Preparation preparation) {
  Side host(kNoRing, WireDtype::kInt4, down), ring(preparation == Preparation::kTooLarge ? kSmallRing : kLargeRing, WireDtype::kInt4, down);
  std::uint64_t waits = 0;
  for (Side* side : {&host, &ring}) {
    side->train();
    side->stage();
    side->mover.finish();
    const AdoptFragment other = side->adoption(formula, down == WireDtype::kInt8), action = side->adoption(formula, other.change);
    if (side == &ring && preparation != Preparation::kNone) ring.prepare(preparation == Preparation::kOfAnother ? other : action);
    side->train();
    side->mover.finish();
    waits = ring.mover.device()->waits();
    side->mover.adopt(action, side->image, side->contribution);
  }
  EXPECT_EQ(host.anchors(), ring.anchors());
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
        expect_the_adoption_of_the_host(formula, down, how);
      }
    }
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
