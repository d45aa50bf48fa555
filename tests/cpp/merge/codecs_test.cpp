// A merge of contributions in any codec has the bits of one of the same values in f32.
#include <cmath>
#include <cstdint>
#include <limits>

#include "merge/jobs.h"

namespace diloco {
namespace {

using test::Floats;
using test::tensor;

constexpr WireDtype kCodecs[] = {WireDtype::kInt8, WireDtype::kInt4};

// Matrices with and without RDA, of several blocks and with a tail, vectors, and one that is empty.
Layout some_tensors() {
  return {{tensor("a.weight", {3, 4096}), tensor("b.weight", {70, 99}), tensor("c.bias", {300}), tensor("d.weight", {0, 8}),
           tensor("lm_head.weight", {2, 2500}), tensor("e.weight", {1, 1})}};
}

Floats decoded(const test::JobBuilder& builder, std::size_t member) {
  Floats values(builder.job.in.numel);
  decode_payload(builder.job.in, builder.job.members[member].payload->data(), values.data());
  return values;
}

void expect_same_bits(const MergeJob& a, const MergeJob& b) {
  const MergeResult left = run_merge(a), right = run_merge(b);
  ASSERT_TRUE(left.ok && right.ok);
  EXPECT_EQ(test::bits_of(test::floats_of(*left.next->theta)), test::bits_of(test::floats_of(*right.next->theta)));
  if (left.next->outer_state) {
    EXPECT_EQ(test::bits_of(test::floats_of(*left.next->outer_state)), test::bits_of(test::floats_of(*right.next->outer_state)));
  }
  EXPECT_EQ(left.image.checksums, right.image.checksums);
  EXPECT_EQ(left.delta_norm, right.delta_norm);
}

TEST(MergeOfCodecs, HasTheBitsOfDecodingFirst) {
  const Layout layout = some_tensors();
  const std::uint64_t n = layout.numel();
  const Floats theta = test::random_floats(n, 1), momentum = test::random_floats(n, 2, 0.1f);
  Floats adam = test::random_floats(2 * n, 3, 0.01f);
  for (float& value : adam) value = std::fabs(value);
  for (const WireDtype wire : kCodecs) {
    for (const std::size_t members : {1u, 2u, 5u, 8u}) {
      for (const OuterKind outer : {OuterKind::kSgd, OuterKind::kNesterov, OuterKind::kAdam}) {
        const Floats state = outer == OuterKind::kAdam ? adam : outer == OuterKind::kNesterov ? momentum : Floats();
        test::JobBuilder coded(layout, theta, state, wire), plain(layout, theta, state);
        for (auto* builder : {&coded, &plain}) builder->job.outer = {outer, 0.7f, outer == OuterKind::kSgd ? 0.0f : 0.9f};
        for (std::size_t m = 0; m < members; ++m) {
          Floats delta = test::random_floats(n, 10 + m, 0.01f);
          if (m == 1) std::fill(delta.begin(), delta.begin() + 5000, 0.0f);
          const double weight = m == 3 ? 0.0 : 1.0 + static_cast<double>(m);
          coded.add(delta, weight);
          plain.add(decoded(coded, m), weight);
          ASSERT_EQ(coded.job.members[m].norms, plain.job.members[m].norms);
        }
        expect_same_bits(coded.job, plain.job);
      }
    }
  }
}

TEST(MergeOfCodecs, WithTheSyncersAnchorToo) {
  const Layout layout = some_tensors();
  const std::uint64_t n = layout.numel();
  const Floats theta = test::random_floats(n, 1), base = test::random_floats(n, 4);
  for (const WireDtype wire : kCodecs) {
    test::JobBuilder coded(layout, theta, {}, wire, WireDtype::kBf16), plain(layout, theta, {}, WireDtype::kF32, WireDtype::kBf16);
    for (std::size_t m = 0; m < 3; ++m) {
      const Floats image = m == 1 ? base : Floats();
      coded.add(test::random_floats(n, 10 + m, 0.01f), 1.0, "", image);
      plain.add(decoded(coded, m), 1.0, "", image);
    }
    expect_same_bits(coded.job, plain.job);
  }
}

TEST(MergeOfCodecs, TheScreenFindsWhatIsNotFiniteAndTheNorms) {
  const Layout layout = some_tensors();
  for (const WireDtype wire : kCodecs) {
    test::JobBuilder builder(layout, Floats(layout.numel()), {}, wire);
    Floats delta = test::random_floats(layout.numel(), 3);
    builder.add(delta, 1.0);
    const Floats values = decoded(builder, 0);
    ScreenResult found = screen(builder.job.in, builder.job.members[0].payload->data());
    EXPECT_TRUE(found.finite);
    for (std::size_t s = 0; s < builder.job.in.segments.size(); ++s) {
      const Segment& segment = builder.job.in.segments[s];
      EXPECT_EQ(found.norms[s], std::sqrt(kernels::norm_squared_f32(values.data() + segment.element_offset, segment.numel)));
    }
    for (const std::uint64_t where : {std::uint64_t{0}, std::uint64_t{5000}, layout.numel() - 1}) {
      for (const float bad : {std::numeric_limits<float>::quiet_NaN(), -std::numeric_limits<float>::infinity()}) {
        Floats poisoned = delta;
        poisoned[where] = bad;
        BufferPtr payload = Buffer::make(builder.job.in.bytes);
        encode_payload(builder.job.in, poisoned.data(), payload->data());
        EXPECT_FALSE(screen(builder.job.in, payload->data()).finite) << where;
      }
    }
  }
}

}  // namespace
}  // namespace diloco
