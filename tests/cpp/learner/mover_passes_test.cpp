// stage() and adopt() against the plain way to say the same: one tensor, one operation at a time.
#include <gtest/gtest.h>

#include <algorithm>
#include <cmath>
#include <cstring>
#include <limits>
#include <random>
#include <vector>

#include "diloco/base/checksum.h"
#include "diloco/codec/codec.h"
#include "diloco/learner/mover.h"
#include "diloco/learner/staging_threads.h"
#include "learner/allocations.h"
#include "learner/array_store.h"
#include "normal.h"

namespace diloco {
namespace {

using testing::ArrayStore;
using testing::NamedShape;

constexpr float kNan = std::numeric_limits<float>::quiet_NaN(), kInf = std::numeric_limits<float>::infinity();
constexpr WireDtype kDtypes[] = {WireDtype::kF32, WireDtype::kBf16, WireDtype::kInt8, WireDtype::kInt4};
constexpr float kLargest = std::numeric_limits<float>::max(), kDenormal = std::numeric_limits<float>::denorm_min();

// A fragment of tensors that begin and end anywhere, with values of every size.
struct PassCase {
  std::shared_ptr<ArrayStore> store;
  std::vector<std::vector<float>> anchors;
  Settings settings;
  PayloadLayout contribution, image, change;
  std::vector<Piece> contribution_pieces, image_pieces, change_pieces;
  std::unique_ptr<Mover> mover;

  PassCase(std::mt19937& random, WireDtype up, WireDtype down, const Parallel& parallel) {
    std::vector<NamedShape> shapes;
    const std::int64_t lengths[] = {0, 1, 2, 15, 63, 64, 65, 2047, 2048, 2049, 4095, 4096, 4097, 5000, 70001};
    for (std::size_t i = 0; i < 7; ++i) {
      const std::int64_t n = lengths[random() % std::size(lengths)];
      shapes.push_back({std::to_string(i), random() % 4 == 0 ? std::vector<std::int64_t>{n} : std::vector<std::int64_t>{1, n}});
    }
    store = std::make_shared<ArrayStore>(shapes);
    fill(random);
    mover = std::make_unique<Mover>(store, parallel);
    anchors = store->values;
    settings.num_fragments = 1;
    settings.wire_dtype = up;
    settings.downlink_dtype = down;
    const Layout& layout = store->layout();
    const Plan plan = make_plan(layout, Fragmenter::kBalanced, 1);
    contribution = payload_layout(layout, plan, 0, PayloadKind::kContribution, settings);
    image = payload_layout(layout, plan, 0, PayloadKind::kImage, settings);
    mover->append_pieces(layout, contribution, &contribution_pieces);
    change = payload_layout(layout, plan, 0, PayloadKind::kChange, settings);
    mover->append_pieces(layout, image, &image_pieces);
    mover->append_pieces(layout, change, &change_pieces);
    fill(random);
  }

  void fill(std::mt19937& random) {
    test::Normal normal;
    for (auto& tensor : store->values) {
      for (float& v : tensor) v = random() % 50 == 0 ? (random() % 2 == 0 ? kDenormal : kLargest / 4) : normal(random);
    }
  }
  std::vector<float> displacement() const {
    std::vector<float> dense(contribution.numel);
    for (const Segment& segment : contribution.segments) {
      for (std::uint64_t i = 0; i < segment.numel; ++i) {
        dense[segment.element_offset + i] = anchors[segment.tensor][i] - store->values[segment.tensor][i];
      }
    }
    return dense;
  }
  StagedImage stage(std::uint64_t chunk_bytes, const Loss& loss = {}) {
    StagedImage out;
    out.bytes = Buffer::make(contribution.bytes);
    const StageInto into{contribution_pieces, {out.bytes->data(), out.bytes->size()}, loss, &out, chunk_bytes};
    mover->stage({&into, 1});
    return out;
  }
};

std::vector<std::uint64_t> sums_of(const Buffer& bytes, std::uint64_t chunk_bytes) {
  std::vector<std::uint64_t> out;
  for (std::uint64_t at = 0; at < bytes.size(); at += chunk_bytes) {
    out.push_back(checksum(bytes.bytes().subspan(at, std::min<std::uint64_t>(chunk_bytes, bytes.size() - at))));
  }
  return out;
}

bool same_bytes(const std::vector<std::vector<float>>& a, const std::vector<std::vector<float>>& b) {
  return std::equal(a.begin(), a.end(), b.begin(), b.end(), [](const auto& x, const auto& y) {
    return x.size() == y.size() && (x.empty() || std::memcmp(x.data(), y.data(), x.size() * sizeof(float)) == 0);
  });
}

TEST(MoverPasses, StagesTheSameBytesForAnyThreadsChunksAndStores) {
  StagingThreads two(2), four(4);
  const Parallel parallels[] = {serially, two.parallel(),
                                four.parallel()};
  std::mt19937 random(7);
  for (int round = 0; round < 12; ++round) {
    for (const WireDtype dtype : kDtypes) {
      PassCase c(random, dtype, WireDtype::kF32, parallels[round % 3]);
      auto expected = Buffer::make(c.contribution.bytes);
      encode_payload(c.contribution, c.displacement().data(), expected->data());
      for (const std::uint64_t chunk : {64u, 100u, 1000u, 4096u, 1u << 20}) {  // 100, 1000: elements cut in two
        for (const bool dense : {true, false}) {
          c.store->all_dense = dense;
          const StagedImage staged = c.stage(chunk);
          ASSERT_TRUE(std::ranges::equal(staged.bytes->bytes(), expected->bytes())) << chunk;
          ASSERT_EQ(staged.checksums, sums_of(*expected, chunk)) << chunk;
          ASSERT_EQ(staged.chunk_bytes, chunk);
          ASSERT_TRUE(staged.finite);
        }
      }
    }
  }
}

// What is left out and random rounding, element by element of the fragment, whoever writes it.
TEST(MoverPasses, FeedbackAndRoundingAreThoseOfOneCallForEachTensor) {
  StagingThreads two(2);
  const Parallel parallels[] = {serially, two.parallel()};
  std::mt19937 random(17);
  test::Normal normal;
  for (int round = 0; round < 8; ++round) {
    for (const WireDtype dtype : kDtypes) {
      PassCase c(random, dtype, WireDtype::kF32, parallels[round % 2]);
      std::vector<float> residual(c.contribution.numel), left(residual.size(), 3.0f);
      for (float& v : residual) v = normal(random);
      const std::uint64_t seed = round < 4 ? 0 : random() | 1u;
      const bool feedback = round % 4 < 2;
      auto expected = Buffer::make(c.contribution.bytes);
      std::vector<float> expected_left(residual.size(), 3.0f);
      for (const Segment& s : c.contribution.segments) {
        const std::uint64_t at = s.element_offset;
        const kernels::Values values{c.anchors[s.tensor].data(), c.store->values[s.tensor].data(),
                                     feedback ? residual.data() + at : nullptr, feedback ? expected_left.data() + at : nullptr};
        encode(s.codec, values, at, s.numel, seed, expected->data() + s.byte_offset);
      }
      for (const bool dense : {true, false}) {
        c.store->all_dense = dense;
        std::ranges::fill(left, 3.0f);
        const Loss loss{feedback ? residual.data() : nullptr, feedback ? left.data() : nullptr, seed};
        const StagedImage staged = c.stage(4096, loss);
        ASSERT_TRUE(std::ranges::equal(staged.bytes->bytes(), expected->bytes())) << round;
        ASSERT_EQ(staged.checksums, sums_of(*expected, 4096)) << round;
        ASSERT_TRUE(same_bytes({left}, {expected_left})) << round;
      }
    }
  }
}

TEST(MoverPasses, OneValueThatIsNotFiniteIsSeenWhereverItIs) {
  std::mt19937 random(8);
  for (int round = 0; round < 80; ++round) {
    PassCase c(random, kDtypes[round % std::size(kDtypes)], WireDtype::kF32, serially);
    auto& tensor = c.store->values[random() % c.store->values.size()];
    if (tensor.empty()) continue;
    c.store->all_dense = round % 3 != 0;
    const float poison[] = {kNan, -kNan, kInf, -kInf};
    tensor[random() % tensor.size()] = poison[random() % 4];
    const std::vector<float> residual(c.contribution.numel, 0.5f);
    EXPECT_FALSE(c.stage(4096).finite) << round;
    EXPECT_FALSE(c.stage(4096, {residual.data(), nullptr, 3}).finite) << round;
  }
}

TEST(MoverPasses, WhatBf16RoundsToInfinityIsNotFinite) {
  auto store = std::make_shared<ArrayStore>(std::vector<NamedShape>{{"w", {1, 3}}});
  Mover mover(store);
  store->values[0][1] = -kLargest;
  const std::vector<Piece> narrow = {{0, Codec::kBf16, 3, 0}}, wide = {{0, Codec::kF32, 3, 0}};
  for (const auto& pieces : {narrow, wide}) {
    StagedImage out;
    out.bytes = Buffer::make(12);
    const StageInto into{pieces, {out.bytes->data(), codec_bytes(pieces[0].codec, 3)}, {}, &out, 64};
    mover.stage({&into, 1});
    EXPECT_EQ(out.finite, pieces[0].codec == Codec::kF32);
  }
}

TEST(MoverPasses, SeveralPayloadsInOnePass) {
  std::mt19937 random(9);
  StagingThreads threads(3);
  PassCase c(random, WireDtype::kBf16, WireDtype::kF32, threads.parallel());
  const StagedImage alone = c.stage(4096);
  StagedImage both[2];
  std::vector<StageInto> into;
  for (StagedImage& one : both) {
    one.bytes = Buffer::make(c.contribution.bytes);
    into.push_back({c.contribution_pieces, {one.bytes->data(), one.bytes->size()}, {}, &one, 4096});
  }
  const std::uint64_t moved = c.mover->stage(into);
  std::uint64_t expected = 0;
  for (const Segment& s : c.contribution.segments) expected += 2 * (s.numel * 8 + codec_bytes(s.codec, s.numel));
  EXPECT_EQ(moved, expected);
  for (const StagedImage& one : both) {
    EXPECT_EQ(one.checksums, alone.checksums);
    EXPECT_TRUE(std::ranges::equal(one.bytes->bytes(), alone.bytes->bytes()));
  }
}

TEST(MoverPasses, NothingIsAllocatedOnceAllHasBeenThroughOnce) {
  StagingThreads two(2);
  std::mt19937 random(10);
  PassCase c(random, WireDtype::kBf16, WireDtype::kF32, two.parallel());
  StagedImage staged;
  staged.bytes = Buffer::make(c.contribution.bytes);
  const StageInto into{c.contribution_pieces, {staged.bytes->data(), staged.bytes->size()}, {}, &staged, 4096};
  AdoptFragment action;
  action.image = Buffer::make(c.image.bytes);
  action.sent = staged.bytes;
  const auto both = [&] {
    c.mover->stage({&into, 1});
    c.mover->adopt(action, c.image_pieces, c.contribution_pieces);
  };
  both();
  const std::uint64_t before = testing::allocations();
  for (int i = 0; i < 5; ++i) both();
  EXPECT_EQ(testing::allocations(), before);
  const auto seen = std::make_unique<int>();  // the count counts
  EXPECT_EQ(testing::allocations(), testing::allocations_are_counted() ? before + 1 : before);
}

TEST(MoverPasses, AdoptsTheSameBitsForAnyThreadsAndStores) {
  StagingThreads three(3);
  const Parallel parallels[] = {serially, three.parallel()};
  for (unsigned seed = 0; seed < 48; ++seed) {
    const bool change = seed % 4 == 3;  // int8, int4
    const WireDtype down = change ? kDtypes[seed % 8 == 3 ? 2 : 3] : seed % 2 == 0 ? WireDtype::kBf16 : WireDtype::kF32;
    const WireDtype up = kDtypes[seed % 5 % std::size(kDtypes)];
    const AdoptFormula formula = std::array{AdoptFormula::kOverwrite, AdoptFormula::kBlend, AdoptFormula::kRebase}[seed % 3];
    std::vector<std::vector<std::vector<float>>> results;
    for (const Parallel& parallel : parallels) {
      for (const bool dense : {true, false}) {
        std::mt19937 random(seed);
        PassCase c(random, up, down, parallel);
        c.store->all_dense = dense;
        AdoptFragment action;
        action.formula = formula;
        action.blend_alpha = 0.25f;
        const PayloadLayout& layout = change ? c.change : c.image;
        auto next = Buffer::make(layout.bytes);
        std::vector<float> values(layout.numel);
        test::Normal normal;
        for (float& v : values) v = normal(random);
        encode_payload(layout, values.data(), next->data());
        if (seed % 5 != 0) action.image = next;
        action.change = change;
        if (seed % 7 != 0) action.sent = c.stage(4096).bytes;
        const auto local = c.store->values;
        c.mover->adopt(action, change ? c.change_pieces : c.image_pieces, c.contribution_pieces);
        std::vector<std::vector<float>> found = c.store->values, anchors = c.anchors;
        for (std::uint32_t t = 0; t < anchors.size(); ++t) c.mover->copy_anchor(t, anchors[t].data());

        // The formula, a value at a time.
        std::vector<float> dense_next(layout.numel), dense_sent(c.contribution.numel);
        decode_payload(layout, next->data(), dense_next.data());
        if (action.sent) decode_payload(c.contribution, action.sent->data(), dense_sent.data());
        std::vector<std::vector<float>> expected = local, new_anchors = c.anchors;
        for (std::size_t s = 0; s < layout.segments.size(); ++s) {
          const Segment& segment = layout.segments[s];
          for (std::uint64_t i = 0; i < segment.numel; ++i) {
            const float anchor = c.anchors[segment.tensor][i], l = local[segment.tensor][i];
            const float given = dense_next[segment.element_offset + i];
            const float v = !action.image ? anchor : change ? anchor + given : given;
            const float u = anchor - l, sent = dense_sent[c.contribution.segments[s].element_offset + i];
            float& out = expected[segment.tensor][i];
            if (formula == AdoptFormula::kOverwrite) out = v;
            else if (formula == AdoptFormula::kBlend) out = v + 0.25f * (l - v);
            else out = action.sent ? v - (u - sent) : v - u;
            new_anchors[segment.tensor][i] = v;
          }
        }
        ASSERT_TRUE(same_bytes(found, expected)) << seed;
        ASSERT_TRUE(same_bytes(anchors, new_anchors)) << seed;
      }
    }
  }
}

}  // namespace
}  // namespace diloco
