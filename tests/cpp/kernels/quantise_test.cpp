// Quantisers against plain double-precision code, over sizes, tails and extreme values.
#include <gtest/gtest.h>

#include <algorithm>
#include <cmath>
#include <limits>

#include "diloco/kernels/kernels.h"
#include "kernels/arrays.h"

namespace diloco {
namespace {

using kernels::kBlock;
using kernels::kGroup;
using kernels::Quantiser;
using test::Bytes;
using test::Floats;

constexpr Quantiser kQuantisers[] = {Quantiser::kInt8, Quantiser::kInt4};
constexpr std::uint64_t kSizes[] = {0, 1, 2, 63, 127, 128, 129, 1000, 4095, 4096, 4097, 4224, 8191, 8192, 12345};
constexpr float kInf = std::numeric_limits<float>::infinity();
constexpr float kNan = std::numeric_limits<float>::quiet_NaN();

double bf16_of(double x) {  // eight significant bits, to nearest even; 0 below the normal numbers
  int exponent = 0;
  const double mantissa = std::frexp(x, &exponent);
  const double rounded = std::ldexp(std::nearbyint(std::ldexp(mantissa, 8)), exponent - 8);
  return std::abs(rounded) < 0x1p-126 ? 0.0 : rounded;
}

double reference_scale(Quantiser kind, const float* x, std::uint64_t n) {
  double largest = 0.0;
  for (std::uint64_t i = 0; i < n; ++i) largest = std::max(largest, std::abs(static_cast<double>(x[i])));
  return largest / (kind == Quantiser::kInt8 ? 127.0 : 7.0);
}

// The values a group can have with scale s, in ascending order.
std::vector<double> levels(Quantiser kind, double s) {
  std::vector<double> out;
  switch (kind) {
    case Quantiser::kInt8: for (int c = -127; c <= 127; ++c) out.push_back(c * s); break;
    case Quantiser::kInt4: for (int c = -7; c <= 7; ++c) out.push_back(c * s); break;
  }
  return out;
}

// Every decoded value is one of the levels, and none is nearer.
void expect_nearest(Quantiser kind, const Floats& x, const Floats& decoded) {
  for (std::uint64_t begin = 0; begin < x.size(); begin += kGroup) {
    const std::uint64_t n = std::min<std::uint64_t>(kGroup, x.size() - begin);
    const double exact = reference_scale(kind, x.data() + begin, n), scale = bf16_of(exact);
    // The kernel takes the scale in f32: next to a tie of bf16 it may be the other neighbour.
    std::vector<std::vector<double>> possible = {levels(kind, scale)};
    for (const double nudge : {1 - 0x1p-20, 1 + 0x1p-20}) {
      if (bf16_of(exact * nudge) != scale) possible.push_back(levels(kind, bf16_of(exact * nudge)));
    }
    bool good = false;
    for (const auto& grid : possible) {
      bool all = true;
      for (std::uint64_t i = begin; i < begin + n && all; ++i) {
        double best = std::numeric_limits<double>::infinity(), mine = best;
        for (const double level : grid) {
          best = std::min(best, std::abs(level - x[i]));
          if (static_cast<double>(decoded[i]) == static_cast<double>(static_cast<float>(level))) mine = std::abs(level - x[i]);
        }
        all = mine <= best + 1e-6 * std::abs(static_cast<double>(x[i]));
      }
      good = good || all;
    }
    ASSERT_TRUE(good) << "quantiser " << static_cast<int>(kind) << ", group at " << begin << " of " << x.size();
  }
}

Floats round_trip(Quantiser kind, const Floats& x) {
  test::Unaligned bytes{Bytes(kernels::quantised_bytes(kind, x.size()))};
  kernels::quantise(kind, {.anchor = x.data()}, x.size(), bytes.data());
  Floats decoded(x.size());
  kernels::dequantise(kind, bytes.data(), x.size(), decoded.data());
  return decoded;
}

TEST(Quantise, NearestLevelForAnySize) {
  for (const Quantiser kind : kQuantisers) {
    for (const std::uint64_t n : kSizes) {
      const Floats x = test::random_floats(n, n + 1);
      expect_nearest(kind, x, round_trip(kind, x));
    }
  }
}

TEST(Quantise, ZerosAndTheSmallestAndLargestValues) {
  for (const Quantiser kind : kQuantisers) {
    for (const float size : {0.0f, std::numeric_limits<float>::denorm_min(), 1e-40f, 1e-36f, 1e-30f, 1e30f, 3e37f}) {
      Floats x = test::random_floats(300, 5);
      for (float& value : x) value = std::clamp(value, -1.0f, 1.0f) * size;
      const Floats decoded = round_trip(kind, x);
      for (const float value : decoded) ASSERT_TRUE(std::isfinite(value)) << size;
      if (size == 0.0f || size > 1e-32f) expect_nearest(kind, x, decoded);
      else for (const float value : decoded) ASSERT_LE(std::abs(value), 2.0f * size);
    }
  }
}

TEST(Quantise, WhatIsNotFiniteStaysSoInItsGroupAlone) {
  for (const Quantiser kind : kQuantisers) {
    for (const float bad : {kInf, -kInf, kNan, -kNan}) {
      for (const std::uint64_t where : {0ul, 127ul, 128ul, 4095ul, 4096ul, 4200ul}) {
        Floats x = test::random_floats(4201, 8);
        x[where] = bad;
        const Floats decoded = round_trip(kind, x);
        for (std::uint64_t i = 0; i < x.size(); ++i) ASSERT_EQ(std::isnan(decoded[i]), i / kGroup == where / kGroup);
      }
    }
  }
}

// Beyond the largest bf16 in size, as in bf16, the group may be lost; it never decodes to something finite and wrong.
TEST(Quantise, TheLargestFloatIsRightOrNotFinite) {
  for (const Quantiser kind : kQuantisers) {
    Floats x(kGroup, std::numeric_limits<float>::max());
    for (const float value : round_trip(kind, x)) {
      ASSERT_TRUE(!std::isfinite(value) || value > 3.3e38f);
    }
  }
}

TEST(Quantise, BlocksAreEncodedByThemselves) {
  const Floats x = test::random_floats(3 * kBlock + 77, 2);
  for (const Quantiser kind : kQuantisers) {
    Bytes whole(kernels::quantised_bytes(kind, x.size())), pieces(whole.size());
    kernels::quantise(kind, {.anchor = x.data()}, x.size(), whole.data());
    for (std::uint64_t at = 0; at < x.size(); at += kBlock) {
      const std::uint64_t n = std::min<std::uint64_t>(kBlock, x.size() - at);
      kernels::quantise(kind, {.anchor = x.data() + at}, n, pieces.data() + kernels::quantised_bytes(kind, at));
    }
    EXPECT_EQ(whole, pieces);
  }
}

// In one pass from anchor, local and residual: the bytes of value = (anchor - local) + residual, and left = value - decoded.
template <typename Encode, typename Decode>
void expect_feedback(std::uint64_t bytes, std::uint64_t n, const Encode& encode, const Decode& decode) {
  const Floats anchor = test::random_floats(n, 1), local = test::random_floats(n, 2), residual = test::random_floats(n, 3, 0.1f);
  Floats difference(n), sum(n), left(n), in_place = residual, decoded(n);
  for (std::uint64_t i = 0; i < n; ++i) {
    difference[i] = anchor[i] - local[i];
    sum[i] = difference[i] + residual[i];
  }
  Bytes fused(bytes), plain(bytes);
  encode({anchor.data(), local.data(), nullptr, nullptr}, fused.data());
  encode({.anchor = difference.data()}, plain.data());
  ASSERT_EQ(fused, plain) << n;
  encode({.anchor = sum.data()}, plain.data());
  encode({.anchor = difference.data(), .residual = residual.data()}, fused.data());
  ASSERT_EQ(fused, plain) << n;
  encode({anchor.data(), local.data(), residual.data(), left.data()}, fused.data());
  ASSERT_EQ(fused, plain) << n;
  encode({anchor.data(), local.data(), in_place.data(), in_place.data()}, fused.data());
  ASSERT_EQ(fused, plain) << n;
  decode(plain.data(), decoded.data());
  for (std::uint64_t i = 0; i < n; ++i) {
    ASSERT_EQ(test::bits(left[i]), test::bits(sum[i] - decoded[i])) << i << " of " << n;
    ASSERT_EQ(test::bits(in_place[i]), test::bits(left[i]));
  }
}

TEST(Quantise, DifferenceAndFeedbackInOnePass) {
  for (const Quantiser kind : kQuantisers) {
    for (const std::uint64_t n : kSizes) {
      expect_feedback(
          kernels::quantised_bytes(kind, n), n,
          [&](const kernels::Values& values, std::byte* out) { kernels::quantise(kind, values, n, out); },
          [&](const std::byte* in, float* out) { kernels::dequantise(kind, in, n, out); });
    }
  }
}

TEST(Bf16, DifferenceAndFeedbackInOnePass) {
  for (const std::uint64_t n : kSizes) {
    for (const std::uint64_t seed : {0ul, 77ul}) {
      expect_feedback(
          2 * n, n, [&](const kernels::Values& values, std::byte* out) { kernels::encode_bf16(values, 5, n, seed, out); },
          [&](const std::byte* in, float* out) { kernels::bf16_to_f32(in, n, out); });
    }
  }
}

TEST(Codecs, RandomBytesDecodeWithinTheirArrays) {
  std::mt19937_64 engine(4);
  for (int turn = 0; turn < 200; ++turn) {
    const std::uint64_t n = engine() % 5000;
    const auto guarded = [&](std::uint64_t size, const auto& decode) {
      Bytes bytes(size);
      for (std::byte& byte : bytes) byte = static_cast<std::byte>(engine());
      Floats out(n + 1, 7.0f);
      decode(bytes.data(), out.data());
      ASSERT_EQ(out[n], 7.0f);
    };
    for (const Quantiser kind : kQuantisers) {
      guarded(kernels::quantised_bytes(kind, n), [&](const std::byte* in, float* out) { kernels::dequantise(kind, in, n, out); });
    }
  }
}

TEST(StochasticBf16, IsOneOfTheNeighboursAndRightOnAverage) {
  const Floats x = {1.0f + 0x1p-9f, -3.0f - 0x1p-8f, 0.1f, 1e-30f, -1e20f, 0.5f, 0.0f, -0.0f};
  constexpr int kDraws = 20000;
  std::vector<double> sum(x.size(), 0.0);
  for (int seed = 1; seed <= kDraws; ++seed) {
    Bytes bytes(2 * x.size());
    kernels::encode_bf16({.anchor = x.data()}, 0, x.size(), static_cast<std::uint64_t>(seed) * 0x9e3779b97f4a7c15u, bytes.data());
    for (std::size_t i = 0; i < x.size(); ++i) {
      std::uint16_t half;
      std::memcpy(&half, bytes.data() + 2 * i, 2);
      const std::uint32_t low = test::bits(x[i]) & 0xffff0000u;
      const std::uint32_t got = std::uint32_t{half} << 16;
      ASSERT_TRUE(got == low || (got == low + 0x10000u && low != test::bits(x[i])));
      sum[i] += test::from_bits(got);
    }
  }
  for (std::size_t i = 0; i < x.size(); ++i) {
    const double gap = std::abs(static_cast<double>(x[i])) * 0x1p-7, mean = sum[i] / kDraws;
    EXPECT_LE(std::abs(mean - x[i]), 4.5 * 0.5 * gap / std::sqrt(kDraws)) << x[i];  // 4.5 sigma of a fair draw at most
  }
}

// From seed and position alone: pieces give the bytes of one call, and no position repeats another's draw.
TEST(StochasticBf16, DependsOnSeedAndPositionAlone) {
  const Floats x(10000, 1.0f + 0x1p-8f);  // half of the way up
  const auto encode = [&](std::uint64_t seed, std::uint64_t piece) {
    Bytes bytes(2 * x.size());
    for (std::uint64_t at = 0; at < x.size(); at += piece) {
      kernels::encode_bf16({.anchor = x.data() + at}, at, std::min<std::uint64_t>(piece, x.size() - at), seed, bytes.data() + 2 * at);
    }
    return bytes;
  };
  const Bytes one = encode(3, x.size());
  EXPECT_EQ(encode(3, 4096), one);
  EXPECT_EQ(encode(3, 17), one);
  const Bytes other = encode(4, x.size());
  std::uint64_t same = 0, up = 0, repeats = 0;
  for (std::size_t i = 0; i < x.size(); ++i) {
    const auto at = [&](const Bytes& bytes, std::size_t k) { return std::to_integer<int>(bytes[2 * k]) & 1; };
    same += at(one, i) == at(other, i);
    up += static_cast<std::uint64_t>(at(one, i));
    repeats += i > 0 && at(one, i) == at(one, i - 1);
  }
  for (const std::uint64_t count : {same, up, repeats}) EXPECT_NEAR(static_cast<double>(count), 5000.0, 250.0);
}

TEST(StochasticBf16, WhatIsNotFiniteStaysSo) {
  const Floats x = {kInf, -kInf, kNan, std::numeric_limits<float>::max()};
  Bytes bytes(8);
  kernels::encode_bf16({.anchor = x.data()}, 0, 4, 9, bytes.data());
  Floats back(4);
  kernels::bf16_to_f32(bytes.data(), 4, back.data());
  EXPECT_EQ(back[0], kInf);
  EXPECT_EQ(back[1], -kInf);
  EXPECT_TRUE(std::isnan(back[2]));
  EXPECT_GT(back[3], 3.3e38f);
}

}  // namespace
}  // namespace diloco
