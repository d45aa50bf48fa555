// Coarse int4 and its entropy coding, as one codec: its rate, its error, and what it must keep.
#include "diloco/codec/entropy.h"

#include <gtest/gtest.h>

#include <algorithm>
#include <cmath>
#include <limits>
#include <random>
#include <vector>

#include "diloco/codec/codec.h"

namespace diloco {
namespace {

constexpr std::size_t kValues = 64 * kernels::kBlock;

std::vector<float> normal_values() {
  std::mt19937 random(1);  // NOLINT(bugprone-random-generator-seed)
  std::normal_distribution<float> normal;
  std::vector<float> values(kValues);
  for (std::size_t i = 0; i < kValues; ++i) values[i] = normal(random) * (1.0F + static_cast<float>(i >> 14) / 8.0F) * 1e-3F;
  return values;
}

struct Sent {
  std::vector<float> decoded;
  double bits = 0.0, error = 0.0;  // per value, and the relative squared one
};

Sent send(const std::vector<float>& values, kernels::Coarseness coarseness) {
  std::vector<std::byte> plain(codec_bytes(Codec::kInt4, values.size())), arrived(plain.size());
  encode(Codec::kInt4, {.anchor = values.data(), .coarseness = coarseness}, 0, values.size(), 0, plain.data());
  const BufferPtr packed = pack_chunk(plain);
  EXPECT_TRUE(packed && unpack_chunk(packed->bytes(), arrived) && arrived == plain);
  Sent sent{std::vector<float>(values.size()), 8.0 * static_cast<double>(packed->size()) / static_cast<double>(values.size())};
  decode(Codec::kInt4, arrived.data(), values.size(), sent.decoded.data());
  double squares = 0.0;
  for (std::size_t i = 0; i < values.size(); ++i) {
    squares += std::pow(values[i], 2);
    sent.error += std::pow(values[i] - sent.decoded[i], 2);
  }
  sent.error /= squares;
  return sent;
}

TEST(CoarseInt4, TakesTheBitsThatTheSyncerExpects) {
  const std::vector<float> values = normal_values();
  for (kernels::Coarseness coarseness = 4; coarseness <= kernels::kMostCoarseness; ++coarseness) {
    EXPECT_NEAR(send(values, coarseness).bits / (4.125 * packed_share(coarseness)), 1.0, 0.07) << +coarseness;
  }
}

TEST(CoarseInt4, HasTheErrorsOfTheManual) {
  const std::vector<float> values = normal_values();
  EXPECT_NEAR(send(values, coarseness_for_bits(3.0)).error, 0.023, 0.005);
  EXPECT_NEAR(send(values, coarseness_for_bits(2.0)).error, 0.10, 0.01);
  EXPECT_NEAR(send(values, coarseness_for_bits(1.0)).error, 0.48, 0.02);
}

TEST(CoarseInt4, ZerosStayZerosAndRowsOfThemCostNextToNothing) {
  std::vector<float> values = normal_values();
  for (std::size_t i = 0; i < kValues; ++i) values[i] *= i % 4 < 2 && i < kValues / 8 ? 1.0F : 0.0F;
  const Sent sent = send(values, coarseness_for_bits(2.0));
  for (std::size_t i = 0; i < kValues; ++i) ASSERT_TRUE(values[i] != 0.0F || sent.decoded[i] == 0.0F) << i;
  EXPECT_LT(sent.bits, 2.2 / 8);
}

// The first steps of Adam, and all of Lion, are like this. A level above all of them would never send anything.
TEST(CoarseInt4, ValuesOfOneSizeArrive) {
  for (const float size : {1.0F, 1.01F, 1.26F, 1.9F}) {
    std::vector<float> values = normal_values();
    for (float& value : values) value = std::copysign(size, value);
    EXPECT_LT(send(values, kernels::kMostCoarseness).error, 0.0625) << size;
  }
}

TEST(CoarseInt4, WhatIsNotFiniteStaysSo) {
  for (const float bad : {std::numeric_limits<float>::infinity(), std::numeric_limits<float>::quiet_NaN()}) {
    std::vector<float> values = normal_values();
    values[200] = bad;
    const std::vector<float> decoded = send(values, coarseness_for_bits(2.0)).decoded;
    EXPECT_FALSE(std::isfinite(decoded[200]));
    EXPECT_EQ(std::ranges::count_if(decoded, [](float value) { return !std::isfinite(value); }), kernels::kGroup);
  }
}

TEST(PackedChunk, OnlyTheWholeOfItUnpacksToTheRightLength) {
  std::vector<std::byte> plain(1000), shorter(999), longer(1001);
  const BufferPtr packed = pack_chunk(plain);
  ASSERT_TRUE(packed);
  EXPECT_FALSE(unpack_chunk(packed->bytes(), shorter));
  EXPECT_FALSE(unpack_chunk(packed->bytes(), longer));
  EXPECT_FALSE(unpack_chunk(packed->bytes().first(packed->size() - 1), plain));
  EXPECT_FALSE(pack_chunk(std::span(plain).first(4)));
}

}  // namespace
}  // namespace diloco
