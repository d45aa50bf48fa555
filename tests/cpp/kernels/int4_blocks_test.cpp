#include "diloco/kernels/int4_blocks.h"

#include <gtest/gtest.h>

#include <bit>
#include <cmath>
#include <cstdint>
#include <cstring>
#include <random>
#include <vector>

#include "diloco/kernels/kernels.h"

namespace diloco::kernels {
namespace {

// It has all codes, also those that no learner makes. Every eighth scale is zero, and the others' exponents span so many steps.
std::vector<std::byte> random_int4_block(std::mt19937& random, unsigned least_exponent, unsigned steps) {
  std::vector<std::byte> block(quantised_bytes(Quantiser::kInt4, kBlock));
  for (std::byte& byte : block) byte = static_cast<std::byte>(random());
  for (std::size_t group = 0; group < kBlock / kGroup; ++group) {
    const unsigned exponent = least_exponent + (group == 1 ? 0 : steps);
    const auto scale = static_cast<std::uint16_t>(group % 8 == 0 ? 0 : (random() & 0x807f) | 1 | exponent << 7);
    std::memcpy(&block[2 * group], &scale, sizeof scale);
  }
  return block;
}

std::vector<float> decoded_int4_block(const std::vector<std::byte>& block) {
  std::vector<float> values(kBlock);
  dequantise(Quantiser::kInt4, block.data(), kBlock, values.data());
  return values;
}

TEST(Int4Blocks, SquaresHaveTheBitsOfThePlainPassOrAreLeftToIt) {
  std::mt19937 random(1);  // NOLINT(bugprone-random-generator-seed)
  for (unsigned least = 0; least < 256; ++least) {
    for (unsigned steps = 0; steps < 14 && least + steps < 256; ++steps) {
      const auto block = random_int4_block(random, least, steps);
      const auto squares = int4_block_squares(block.data());
      ASSERT_EQ(squares.has_value(), steps <= 9 && least + steps < 247) << least << " " << steps;
      if (squares) {
        ASSERT_EQ(*squares, norm_squared_f32(decoded_int4_block(block).data(), kBlock)) << least << " " << steps;
      }
    }
  }
}

TEST(Int4Blocks, ScaledSumsHaveTheBitsOfThePlainPass) {
  std::mt19937 random(2);  // NOLINT(bugprone-random-generator-seed)
  std::vector<float> sum(kBlock), plain(kBlock);
  for (unsigned least = 0; least < 254; ++least) {
    for (const bool adds : {false, true}) {
      const auto block = random_int4_block(random, least, 2);
      const float gain = std::uniform_real_distribution(-2.0F, 2.0F)(random);
      if (!int4_block_scaled(block.data(), gain, adds, sum.data())) GTEST_SKIP() << "this processor lacks AVX-512";
      (adds ? add_scaled : scale)(decoded_int4_block(block).data(), gain, plain.data(), kBlock);
      for (std::size_t i = 0; i < kBlock; ++i) {
        const bool same = std::bit_cast<std::uint32_t>(sum[i]) == std::bit_cast<std::uint32_t>(plain[i]);
        ASSERT_TRUE(same || (std::isnan(sum[i]) && std::isnan(plain[i]))) << least << " " << i;
      }
    }
  }
}

}  // namespace
}  // namespace diloco::kernels
