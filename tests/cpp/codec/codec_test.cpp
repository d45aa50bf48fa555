#include "diloco/codec/codec.h"

#include <gtest/gtest.h>

#include <algorithm>
#include <cmath>
#include <limits>

#include "diloco/base/errors.h"
#include "kernels/arrays.h"

namespace diloco {
namespace {

using test::Bytes;
using test::Floats;

// A matrix of 5 bf16, an empty tensor, a scalar and 3 f32: bytes 0..9, 64, 64..67, 128..139.
PayloadLayout mixed_layout() {
  PayloadLayout layout;
  layout.segments = {{0, Codec::kBf16, 5, 0, 0}, {1, Codec::kBf16, 0, 5, 64}, {2, Codec::kF32, 1, 5, 64},
                     {3, Codec::kF32, 3, 6, 128}};
  layout.numel = 9;
  layout.bytes = 140;
  return layout;
}

TEST(Codec, Sizes) {
  EXPECT_EQ(codec_bytes(Codec::kF32, 3), 12u);
  EXPECT_EQ(codec_bytes(Codec::kBf16, 3), 6u);
  EXPECT_EQ(codec_bytes(Codec::kBf16, 0), 0u);
  EXPECT_EQ(codec_bytes(Codec::kF32, std::uint64_t{1} << 33), std::uint64_t{1} << 35);
}

constexpr Codec kAll[] = {Codec::kF32, Codec::kBf16, Codec::kInt8, Codec::kInt4};

// docs/reference/protocol.md: what a block of 4096 elements takes, and a tensor of 4096 k + rest.
TEST(Codec, BlocksHaveAsManyBytesEach) {
  const std::uint64_t block[] = {16384, 8192, 4160, 2112};
  const std::uint64_t of_130[] = {520, 260, 2 * 130, 2 * 66};
  for (std::size_t i = 0; i < std::size(kAll); ++i) {
    EXPECT_EQ(codec_bytes(kAll[i], 4096), block[i]) << codec_names()[i];
    EXPECT_EQ(codec_bytes(kAll[i], 130), of_130[i]) << codec_names()[i];
    EXPECT_EQ(codec_bytes(kAll[i], 3 * 4096 + 130), 3 * block[i] + of_130[i]) << codec_names()[i];
    EXPECT_EQ(codec_bytes(kAll[i], 0), 0u);
  }
}

TEST(Codec, TheSettingListsAllOfThem) {
  ASSERT_EQ(codec_names().size(), std::size(kAll));
  for (const SettingInfo& info : settings_table()) {
    if (info.name == "wire_dtype") {
      EXPECT_EQ(info.choices, codec_names());
    }
  }
  Settings settings;
  try {
    settings.set("wire_dtype", "int3");
    FAIL() << "int3 is no codec";
  } catch (const ConfigError& error) {
    for (const std::string& name : codec_names()) EXPECT_NE(std::string(error.what()).find(name), std::string::npos) << error.what();
  }
}

TEST(Codec, PiecesOfWholeBlocksAreThoseOfOneCall) {
  const std::uint64_t n = 5 * 4096 + 777;
  const Floats values = test::random_floats(n, 3);
  for (const Codec codec : kAll) {
    Bytes whole(codec_bytes(codec, n)), pieces(whole.size());
    encode(codec, values.data(), n, whole.data());
    for (std::uint64_t at = 0; at < n; at += 2 * 4096) {
      encode(codec, values.data() + at, std::min<std::uint64_t>(2 * 4096, n - at), pieces.data() + codec_bytes(codec, at));
    }
    EXPECT_EQ(pieces, whole);
    Floats back(n), again(n);
    decode(codec, whole.data(), n, back.data());
    for (std::uint64_t at = 0; at < n; at += 4096) {
      decode(codec, whole.data() + codec_bytes(codec, at), std::min<std::uint64_t>(4096, n - at), again.data() + at);
    }
    EXPECT_EQ(test::bits_of(again), test::bits_of(back));
  }
}

TEST(Codec, WhatIsNotFiniteIsFoundInEveryCodec) {
  for (const Codec codec : kAll) {
    for (const float bad : {std::numeric_limits<float>::infinity(), std::numeric_limits<float>::quiet_NaN()}) {
      for (const std::size_t where : {0u, 4095u, 5000u}) {
        Floats values = test::random_floats(5001, 6), back(5001);
        values[where] = bad;
        Bytes bytes(codec_bytes(codec, 5001));
        encode(codec, values.data(), 5001, bytes.data());
        decode(codec, bytes.data(), 5001, back.data());
        EXPECT_TRUE(std::any_of(back.begin(), back.end(), [](float value) { return !std::isfinite(value); }));
      }
    }
  }
}

// How much of a normal distribution is lost, in squares: what docs/design/compression.md says.
TEST(Codec, ShareThatIsLeftOut) {
  const std::uint64_t n = 1 << 18;
  const Floats values = test::random_floats(n, 9);
  const double most[] = {0.0, 4e-6, 5e-5, 0.015};
  for (std::size_t i = 0; i < std::size(kAll); ++i) {
    Bytes bytes(codec_bytes(kAll[i], n));
    Floats back(n), left(n);
    encode(kAll[i], {.anchor = values.data(), .left = left.data()}, 0, n, 0, bytes.data());
    decode(kAll[i], bytes.data(), n, back.data());
    double lost = 0.0, all = 0.0;
    for (std::uint64_t k = 0; k < n; ++k) {
      ASSERT_EQ(left[k], values[k] - back[k]);
      lost += static_cast<double>(left[k]) * left[k];
      all += static_cast<double>(values[k]) * values[k];
    }
    EXPECT_LE(lost / all, most[i]) << codec_names()[i];
    EXPECT_GE(lost / all, 0.5 * most[i] * (i > 1)) << codec_names()[i];
  }
}

// Error feedback: whatever is sent and whatever is left, together they are all there was.
TEST(Codec, WithFeedbackNothingIsLostOverManyContributions) {
  const std::uint64_t n = 4096 + 300;
  for (const Codec codec : kAll) {
    Floats residual(n, 0.0f), decoded(n);
    std::vector<double> sent(n, 0.0), made(n, 0.0);
    Bytes bytes(codec_bytes(codec, n));
    for (std::uint64_t round = 0; round < 50; ++round) {
      const Floats anchor = test::random_floats(n, 2 * round, 0.1f), local = test::random_floats(n, 2 * round + 1, 0.1f);
      encode(codec, {anchor.data(), local.data(), residual.data(), residual.data()}, 0, n, 0, bytes.data());
      decode(codec, bytes.data(), n, decoded.data());
      for (std::uint64_t i = 0; i < n; ++i) {
        sent[i] += decoded[i];
        made[i] += static_cast<double>(anchor[i]) - local[i];
      }
    }
    for (std::uint64_t i = 0; i < n; ++i) ASSERT_NEAR(sent[i] + residual[i], made[i], 2e-4) << static_cast<int>(codec);
  }
}

TEST(Codec, F32IsLossless) {
  const Floats values = {1.1f, -0.0f, std::numeric_limits<float>::infinity(), std::numeric_limits<float>::denorm_min()};
  test::Unaligned bytes{Bytes(16)};
  encode(Codec::kF32, values.data(), 4, bytes.data());
  Floats back(4);
  decode(Codec::kF32, bytes.data(), 4, back.data());
  EXPECT_EQ(test::bits_of(back), test::bits_of(values));
}

TEST(Codec, Bf16IsWithinHalfAnUlpAndIdempotent) {
  const Floats values = test::random_floats(1000, 1);
  test::Unaligned bytes{Bytes(2000)};
  encode(Codec::kBf16, values.data(), 1000, bytes.data());
  Floats back(1000), again(1000);
  decode(Codec::kBf16, bytes.data(), 1000, back.data());
  for (std::size_t i = 0; i < 1000; ++i) ASSERT_LE(std::fabs(back[i] - values[i]), std::fabs(values[i]) / 256);
  encode(Codec::kBf16, back.data(), 1000, bytes.data());
  decode(Codec::kBf16, bytes.data(), 1000, again.data());
  EXPECT_EQ(again, back);
}

TEST(Codec, NanStaysNan) {
  const float nan = test::from_bits(0x7f800001u);
  std::byte bytes[2];
  encode(Codec::kBf16, &nan, 1, bytes);
  float back;
  decode(Codec::kBf16, bytes, 1, &back);
  EXPECT_TRUE(std::isnan(back));
}

TEST(Payload, RoundTripOfMixedElementTypesAtAnyAddress) {
  const PayloadLayout layout = mixed_layout();
  Floats dense = test::random_floats(9, 4);
  for (std::size_t i = 0; i < 5; ++i) dense[i] = static_cast<float>(i) - 2.0f;  // exact in bf16
  test::Unaligned payload{Bytes(layout.bytes)};
  encode_payload(layout, dense.data(), payload.data());
  Floats back(9);
  decode_payload(layout, payload.data(), back.data());
  EXPECT_EQ(test::bits_of(back), test::bits_of(dense));
}

TEST(Payload, PaddingIsZeroWhateverWasThere) {
  const PayloadLayout layout = mixed_layout();
  const Floats dense(9, 1.0f);
  Bytes clean(layout.bytes), dirty(layout.bytes, std::byte{0xee});
  encode_payload(layout, dense.data(), clean.data());
  encode_payload(layout, dense.data(), dirty.data());
  EXPECT_EQ(clean, dirty);
  for (std::size_t i = 10; i < 64; ++i) EXPECT_EQ(dirty[i], std::byte{0});
}

TEST(Payload, OnlyEmptyTensors) {
  PayloadLayout layout;
  layout.segments = {{0, Codec::kF32, 0, 0, 0}, {1, Codec::kBf16, 0, 0, 0}};
  encode_payload(layout, nullptr, nullptr);
  decode_payload(layout, nullptr, nullptr);
}

}  // namespace
}  // namespace diloco
