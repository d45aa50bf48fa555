#include "diloco/codec/exponents.h"

#include <gtest/gtest.h>

#include <algorithm>
#include <random>
#include <vector>

#include "diloco/codec/codec.h"

namespace diloco {
namespace {

TEST(Exponents, WeightsLoseFourBitsEachAndComeBackToTheBit) {
  std::mt19937 random(1);
  std::vector<float> values(10001);
  std::ranges::generate(values, [&] { return std::normal_distribution(0.0F, 0.02F)(random); });
  std::ranges::copy(std::vector{0.0F, -0.0F, 1e-40F, -1e-20F}, values.begin());
  for (const Codec codec : {Codec::kF32, Codec::kBf16}) {
    const std::size_t width = codec_bytes(codec, 1), count = values.size();
    std::vector<std::byte> plain(width * count);
    encode(codec, values.data(), count, plain.data());
    const BufferPtr packed = pack_exponents(plain, width);
    ASSERT_TRUE(packed);
    EXPECT_LT(packed->size(), plain.size() - count * 49 / 100);
    EXPECT_TRUE(std::ranges::equal(unpack_exponents(packed->bytes(), width, count)->bytes(), plain));
    EXPECT_FALSE(unpack_exponents(packed->bytes().first(packed->size() - 1), width, count));
    EXPECT_FALSE(unpack_exponents(packed->bytes(), width, count - 1));
    EXPECT_FALSE(unpack_exponents({}, width, count));
    std::ranges::generate(plain, [&] { return static_cast<std::byte>(random()); });
    EXPECT_FALSE(pack_exponents(plain, width));
  }
}

}  // namespace
}  // namespace diloco
