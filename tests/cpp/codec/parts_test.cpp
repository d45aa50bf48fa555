#include "diloco/codec/parts.h"

#include <gtest/gtest.h>

#include <random>

#include "diloco/codec/codec.h"
#include "diloco/merge/arrival_screen.h"

namespace diloco {
namespace {

// A matrix of several blocks in rows, a matrix in columns, a stack in a grid, a vector that all ranks hold, and a scalar of the first.
class PartsInBlocks : public ::testing::TestWithParam<const char*> {
 protected:
  static constexpr std::int64_t kRanks = 4;

  void SetUp() override {
    settings.set("wire_dtype", GetParam());
    settings.set("downlink_dtype", GetParam());
    for (std::int64_t r = 0; r < kRanks; ++r) {
      const std::int64_t rows = std::clamp<std::int64_t>(200 - (70 * r), 0, 70);  // the last rank has none
      parts.push_back({{{std::min<std::int64_t>(70 * r, 200), 0}, {rows, 77}},
                       {{0, 25 * r}, {130, 25}},
                       {{0, 20 * (r / 2), 15 * (r % 2)}, {9, 20, 15}},
                       {{0}, {50}},
                       {{}, {}, r > 0}});
    }
    std::mt19937 random(1);
    values.resize(layout.numel());
    for (float& value : values) value = std::normal_distribution<float>()(random);
  }

  PayloadLayout whole(PayloadKind kind) const { return payload_layout(layout, plan, 0, kind, settings); }
  PayloadLayout own(const Part& part, PayloadKind kind) const {
    return payload_layouts(layout, plan, settings, part)[0][static_cast<std::size_t>(kind)];
  }
  // By element of the part: its index in the fragment. Found by looking at the coordinates of every element.
  std::vector<std::size_t> places(const Part& part) const {
    std::vector<std::size_t> found;
    for (const Segment& segment : whole(PayloadKind::kAnchor).segments) {
      const Box& box = part[segment.tensor];
      const auto& shape = layout.tensors[segment.tensor].shape;
      for (std::uint64_t i = 0; i < segment.numel; ++i) {
        bool inside = !box.absent;
        auto rest = static_cast<std::int64_t>(i);
        for (std::size_t d = shape.size(); inside && d-- > 0; rest /= shape[d]) {
          inside = rest % shape[d] >= box.offset[d] && rest % shape[d] < box.offset[d] + box.shape[d];
        }
        if (inside) found.push_back(segment.element_offset + i);
      }
    }
    return found;
  }

  const Layout layout{{{"a", {200, 77}, Dtype::kF32, {}},
                       {"b", {130, 100}, Dtype::kF32, {}},
                       {"c", {9, 40, 30}, Dtype::kF32, {}},
                       {"d", {50}, Dtype::kF32, {}},
                       {"e", {}, Dtype::kF32, {}}}};
  const Plan plan = make_plan(layout, Fragmenter::kBalanced, 1);
  Settings settings;
  std::vector<Part> parts;
  std::vector<float> values;
};

TEST_P(PartsInBlocks, TheSyncerReadsWhatEachRankHasEncoded) {
  const PayloadLayout in = whole(PayloadKind::kContribution);
  const PartedLayout parted(layout, in, parts, owners(parts));
  std::vector<std::byte> kept(parted.bytes());
  std::vector<float> expected(values.size()), got(values.size());
  for (std::size_t r = 0; r < parts.size(); ++r) {
    const PayloadLayout sent = own(parts[r], PayloadKind::kContribution);
    ASSERT_EQ(sent.bytes, parted.bytes_sent_by(r));
    const auto at = places(parts[r]);
    std::vector<float> mine(at.size());
    for (std::size_t i = 0; i < at.size(); ++i) mine[i] = values[at[i]];
    std::vector<std::byte> bytes(sent.bytes);
    encode_payload(sent, mine.data(), bytes.data());
    decode_payload(sent, bytes.data(), mine.data());
    for (std::size_t i = 0; i < at.size(); ++i) expected[at[i]] = mine[i];
    for (std::size_t offset = 0; offset < bytes.size(); offset += 333) {
      parted.keep(r, offset, std::span(bytes).subspan(offset, std::min<std::size_t>(333, bytes.size() - offset)), kept.data());
    }
  }
  const ScreenResult screened = ArrivalScreen(parted).finish(kept.data());
  for (std::size_t i = 0; i < in.segments.size(); ++i) {
    const Segment& segment = in.segments[i];
    double squares = 0.0;
    for (std::uint64_t begin = 0; begin < segment.numel; begin += 1000) {
      parted.decode(kept.data(), i, begin, std::min<std::uint64_t>(1000, segment.numel - begin), &got[segment.element_offset + begin]);
    }
    for (const double value : std::span(expected).subspan(segment.element_offset, segment.numel)) squares += value * value;
    EXPECT_NEAR(screened.norms.at(i), std::sqrt(squares), 1e-5 * std::sqrt(squares));
  }
  EXPECT_EQ(got, expected);
}

TEST_P(PartsInBlocks, ARankReadsItsElementsOfTheChangeToTheBit) {
  const PayloadLayout change = whole(PayloadKind::kChange);
  std::vector<std::byte> bytes(change.bytes);
  encode_payload(change, values.data(), bytes.data());
  decode_payload(change, bytes.data(), values.data());
  for (const Part& part : parts) {
    std::vector<std::byte> cut(own(part, PayloadKind::kChange).bytes);
    PartMap(layout, change, part).gather(bytes.data(), 0, cut);
    const PayloadLayout image = own(part, PayloadKind::kImage);
    std::vector<float> got(image.numel), expected;
    decode_payload(image, PartOfChange(layout, change, part, image).decode(cut.data())->data(), got.data());
    for (const std::size_t place : places(part)) expected.push_back(values[place]);
    EXPECT_EQ(got, expected);
  }
}

INSTANTIATE_TEST_SUITE_P(Codecs, PartsInBlocks, ::testing::Values("int8", "int4"));

}  // namespace
}  // namespace diloco
