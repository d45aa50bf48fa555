// Compressed downlink: the change of a version, and the shadow that its receivers hold.
#include <gtest/gtest.h>

#include <algorithm>
#include <cmath>
#include <limits>

#include "diloco/base/errors.h"
#include "merge/jobs.h"

namespace diloco {
namespace {

using test::Floats;
using test::JobBuilder;
using test::tensor;

constexpr WireDtype kCompressed[] = {WireDtype::kInt8, WireDtype::kInt4};

// Below, at and above one block of 4096 elements, of RDA and of the mean, a vector, a scalar, an empty one.
Layout changing_model() {
  return {{tensor("a.weight", {70, 121}), tensor("b.embed", {64, 64}), tensor("c.weight", {7, 3}), tensor("d.bias", {37}),
           tensor("e.scale", {}), tensor("f.empty", {0, 8})}};
}

Floats near(const Floats& values, float by, std::uint64_t seed) {
  Floats out = test::random_floats(values.size(), seed, by);
  for (std::size_t i = 0; i < out.size(); ++i) out[i] += values[i];
  return out;
}

// `shadow`: what learners hold before.
JobBuilder changing(WireDtype downlink, const Floats& theta, const Floats& shadow, const Floats& momentum = {}) {
  JobBuilder builder(changing_model(), theta, momentum, WireDtype::kBf16, downlink);
  builder.job.change = payload_layout(builder.layout, builder.plan, 0, PayloadKind::kChange, builder.settings);
  const BufferPtr image = Buffer::make(builder.job.out.bytes);
  encode_payload(builder.job.out, shadow.data(), image->data());
  builder.job.shadow = image;
  return builder;
}

Floats dense(const PayloadLayout& layout, const Buffer& payload) {
  Floats out(layout.numel);
  decode_payload(layout, payload.data(), out.data());
  return out;
}

// As a learner does it: anchors are dense.
Floats adopted(const JobBuilder& builder, Floats anchor, const Buffer& change) {
  for (const Segment& segment : builder.job.change.segments) {
    float* const at = anchor.data() + segment.element_offset;
    decode_onto(at, segment.codec, change.data() + segment.byte_offset, segment.numel, at);
  }
  return anchor;
}

double gap(const Floats& a, const Floats& b) {
  double sum = 0.0;
  for (std::size_t i = 0; i < a.size(); ++i) sum += (static_cast<double>(a[i]) - b[i]) * (static_cast<double>(a[i]) - b[i]);
  return std::sqrt(sum);
}

TEST(Change, TakesWhoHoldsTheShadowToTheNextOneToTheBit) {
  const std::uint64_t n = changing_model().numel();
  for (const WireDtype downlink : kCompressed) {
    for (const OuterKind outer : {OuterKind::kSgd, OuterKind::kNesterov, OuterKind::kAdam}) {
      const Floats theta = test::random_floats(n, 1);
      Floats anchor = near(theta, 0.01f, 2);
      OuterOptions options{outer, 0.5f, 0.9f};
      JobBuilder builder = changing(downlink, theta, anchor, Floats(outer_state_floats(options) * n, 0.0f));
      builder.job.outer = options;
      for (std::uint64_t round = 0; round < 3; ++round) {
        builder.job.members.clear();
        builder.add(test::random_floats(n, 10 + round, 0.01f), 1.0).add(test::random_floats(n, 20 + round, 0.02f), 2.0);
        const MergeResult result = run_merge(builder.job);
        ASSERT_TRUE(result.ok);
        EXPECT_EQ(result.previous, builder.job.previous->version);
        ASSERT_EQ(result.change.bytes->size(), builder.job.change.bytes);
        EXPECT_EQ(result.change.chunk_bytes, builder.job.chunk_bytes);
        anchor = adopted(builder, anchor, *result.change.bytes);
        EXPECT_EQ(test::bits_of(anchor), test::bits_of(dense(builder.job.out, *result.image.bytes))) << round;
        builder.job.previous = result.next;
        builder.job.shadow = result.image.bytes;
      }
    }
  }
}

// The weights know nothing of how they are sent.
TEST(Change, TheWeightsAreThoseOfAnUncompressedDownlink) {
  const std::uint64_t n = changing_model().numel();
  const Floats theta = test::random_floats(n, 1);
  JobBuilder plain(changing_model(), theta, Floats(n, 0.1f), WireDtype::kBf16, WireDtype::kF32);
  JobBuilder builder = changing(WireDtype::kInt4, theta, near(theta, 0.01f, 2), Floats(n, 0.1f));
  for (JobBuilder* one : {&plain, &builder}) {
    one->nesterov(0.7f, 0.9f).add(test::random_floats(n, 3, 0.01f), 1.0).add(test::random_floats(n, 4, 0.01f), 1.0);
  }
  const MergeResult expected = run_merge(plain.job), got = run_merge(builder.job);
  EXPECT_TRUE(std::ranges::equal(got.next->theta->bytes(), expected.next->theta->bytes()));
  EXPECT_TRUE(std::ranges::equal(got.next->outer_state->bytes(), expected.next->outer_state->bytes()));
  EXPECT_EQ(got.delta_norm, expected.delta_norm);
}

// What one change could not say is in the difference the next one is made of; also when nobody has contributed anything.
TEST(Change, WhatIsLeftOutFollows) {
  const std::uint64_t n = changing_model().numel();
  const Floats theta = test::random_floats(n, 1);
  for (const WireDtype downlink : kCompressed) {
    for (const double weight : {0.0, 1.0}) {
      JobBuilder builder = changing(downlink, theta, near(theta, 0.1f, 2));
      builder.add(Floats(n, 0.0f), weight);
      const double first = gap(theta, dense(builder.job.out, *builder.job.shadow));
      double before = first;
      for (int round = 0; round < 40; ++round) {
        const MergeResult result = run_merge(builder.job);
        ASSERT_TRUE(result.ok);
        EXPECT_TRUE(std::ranges::equal(result.next->theta->bytes(), test::bytes_of(theta)));
        const double now = gap(theta, dense(builder.job.out, *result.image.bytes));
        EXPECT_LE(now, 1.001 * before + 1e-4) << "a change leads away from the weights";
        before = now;
        builder.job.previous = result.next;
        builder.job.shadow = result.image.bytes;
      }
      EXPECT_LT(before, 0.5 * first);
    }
  }
}

TEST(Change, ThreadsAndTheirOrderDoNotMatter) {
  const Layout layout{{tensor("a.weight", {700, 1001}), tensor("b.weight", {13, 999}), tensor("c.embed", {300, 1111})}};
  const std::uint64_t n = layout.numel();
  const Floats theta = test::random_floats(n, 1);
  JobBuilder builder(layout, theta, {}, WireDtype::kBf16, WireDtype::kInt8);
  builder.job.change = payload_layout(builder.layout, builder.plan, 0, PayloadKind::kChange, builder.settings);
  const BufferPtr shadow = Buffer::make(builder.job.out.bytes);
  encode_payload(builder.job.out, near(theta, 0.01f, 2).data(), shadow->data());
  builder.job.shadow = shadow;
  builder.add(test::random_floats(n, 3, 0.01f), 1.0).add(test::random_floats(n, 4, 0.01f), 1.0);
  const MergeResult expected = run_merge(builder.job);
  BufferPool pool(0);
  const MergeResult got = run_merge(builder.job, pool, [](std::size_t count, const auto& body) {
    for (std::size_t i = count; i > 0; --i) body(i - 1);
  });
  ASSERT_TRUE(expected.ok && got.ok);
  EXPECT_TRUE(std::ranges::equal(got.image.bytes->bytes(), expected.image.bytes->bytes()));
  EXPECT_TRUE(std::ranges::equal(got.change.bytes->bytes(), expected.change.bytes->bytes()));
}

// Finite weights that are further from the shadow than f32 reaches: nothing that is not finite is ever sent.
TEST(Change, AShadowThatWouldNotBeFiniteReplacesNothing) {
  const std::uint64_t n = changing_model().numel();
  JobBuilder builder = changing(WireDtype::kInt8, Floats(n, 3e38f), Floats(n, -3e38f));
  builder.add(Floats(n, 0.0f), 1.0);
  EXPECT_FALSE(run_merge(builder.job).ok);
}

TEST(Change, SizesThatContradictEachOtherAreRefused) {
  const std::uint64_t n = changing_model().numel();
  JobBuilder builder = changing(WireDtype::kInt8, Floats(n), Floats(n));
  builder.add(Floats(n), 1.0);
  JobBuilder shorter = builder;
  shorter.job.shadow = Buffer::make(8);
  EXPECT_THROW(run_merge(shorter.job), ConfigError);
  JobBuilder other = builder;
  other.job.change.segments.pop_back();
  EXPECT_THROW(run_merge(other.job), ConfigError);
}

}  // namespace
}  // namespace diloco
