#include <gtest/gtest.h>

#include <algorithm>
#include <bit>
#include <cmath>
#include <limits>
#include <random>

#include "diloco/kernels/kernels.h"
#include "diloco/merge/arrival_screen.h"
#include "merge/jobs.h"

namespace diloco {
namespace {

using test::Floats;
using test::tensor;

const Layout& two_tensors() {
  static const Layout layout = {{tensor("a", {2, 2}), tensor("b", {3}), tensor("c", {0, 4})}};
  return layout;
}

struct Screen : ::testing::TestWithParam<WireDtype> {
  test::JobBuilder builder{two_tensors(), Floats(7), {}, GetParam()};

  ScreenResult of(const Floats& dense) {
    test::Bytes payload(builder.job.in.bytes);
    encode_payload(builder.job.in, dense.data(), payload.data());
    test::Unaligned odd(payload);
    return screen(builder.job.in, odd.data());
  }
};

TEST_P(Screen, NormsPerTensor) {
  const ScreenResult result = of({3, 0, 0, 4, 1, 2, 2});
  EXPECT_TRUE(result.finite);
  EXPECT_EQ(result.norms, (std::vector<double>{5.0, 3.0, 0.0}));
}

TEST_P(Screen, OneBadValueInAnyTensor) {
  for (const float bad : {std::numeric_limits<float>::quiet_NaN(), std::numeric_limits<float>::infinity(),
                          -std::numeric_limits<float>::infinity()}) {
    for (std::size_t at = 0; at < 7; ++at) {
      Floats dense(7, 1.0f);
      dense[at] = bad;
      EXPECT_FALSE(of(dense).finite) << bad << " at " << at;
    }
  }
}

TEST_P(Screen, HugeValuesAreFinite) {
  const ScreenResult result = of(Floats(7, 1e38f));
  EXPECT_TRUE(result.finite);
  EXPECT_NEAR(result.norms[0], 2e38, 1e36);
}

// However it was cut, and in whatever order the pieces came: the bits of the whole.
struct ArrivalScreenOf : ::testing::TestWithParam<WireDtype> {};

TEST_P(ArrivalScreenOf, PiecesIsTheScreenOfTheWhole) {
  std::mt19937_64 random(7);
  const auto below = [&](std::uint64_t n) { return random() % n; };
  for (int run = 0; run < 60; ++run) {
    Layout layout;
    std::uint64_t numel = 0;
    for (std::uint64_t i = 0, count = 1 + below(5); i < count; ++i) {
      const std::uint64_t n = below(3) == 0 ? below(7) + 1 : below(5 * kernels::kBlock) + 1;
      layout.tensors.push_back(tensor("t" + std::to_string(i), {static_cast<std::int64_t>(n)}));
      numel += n;
    }
    test::JobBuilder builder{layout, Floats(numel), {}, GetParam()};
    Floats values = test::random_floats(numel, static_cast<unsigned>(run));
    if (run % 7 == 3) values[below(numel)] = std::numeric_limits<float>::quiet_NaN();
    test::Bytes payload(builder.job.in.bytes);
    encode_payload(builder.job.in, values.data(), payload.data());
    const ScreenResult whole = screen(builder.job.in, payload.data());

    std::vector<std::pair<std::uint64_t, std::uint64_t>> pieces;
    for (std::uint64_t at = 0; at < payload.size();) {
      const std::uint64_t size = std::min<std::uint64_t>(payload.size() - at, 1 + below(run % 2 == 0 ? 300 : 40000));
      pieces.emplace_back(at, size);
      at += size;
    }
    if (run % 3 == 1) std::shuffle(pieces.begin(), pieces.end(), random);
    ArrivalScreen arrival(builder.job.in);
    for (const auto& [at, size] : pieces) {
      if (run % 5 == 4 && below(2) == 0) continue;  // what nobody has shown it is done at the end
      const test::Bytes piece(payload.begin() + static_cast<std::ptrdiff_t>(at),
                              payload.begin() + static_cast<std::ptrdiff_t>(at + size));  // and nothing beside it
      arrival.arrived(at, piece);
    }
    const ScreenResult result = arrival.finish(payload.data());
    ASSERT_EQ(result.finite, whole.finite);
    for (std::size_t i = 0; i < whole.norms.size(); ++i) {
      ASSERT_EQ(std::bit_cast<std::uint64_t>(result.norms[i]), std::bit_cast<std::uint64_t>(whole.norms[i])) << run;
    }
  }
}

INSTANTIATE_TEST_SUITE_P(Merge, ArrivalScreenOf,
                         ::testing::Values(WireDtype::kF32, WireDtype::kBf16, WireDtype::kInt8, WireDtype::kInt4));

INSTANTIATE_TEST_SUITE_P(Merge, Screen, ::testing::Values(WireDtype::kF32, WireDtype::kBf16),
                         [](const auto& info) { return info.param == WireDtype::kF32 ? "f32" : "bf16"; });

}  // namespace
}  // namespace diloco
