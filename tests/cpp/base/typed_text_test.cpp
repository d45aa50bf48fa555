#include "diloco/base/typed_text.h"

#include <gtest/gtest.h>

#include <cstdint>
#include <utility>

namespace diloco {
namespace {

using Typed = std::pair<const char*, std::uint64_t>;

TEST(TypedText, CountsAreReadExactly) {
  for (const auto& [text, value] : {Typed{"0", 0}, Typed{"0.0", 0}, Typed{"0e-3", 0}, Typed{"010", 10}, Typed{" +7\r\n", 7},
                                    Typed{"1_000", 1000}, Typed{"1E6", 1000000}, Typed{"1.5e+3", 1500}, Typed{"2500e-2", 25},
                                    Typed{"9007199254740993.0", 9007199254740993}, Typed{"18446744073709551615", UINT64_MAX}}) {
    EXPECT_EQ(parse_count(text), value) << text;
  }
  for (const char* text :
       {"",      ".",  "e3", "1e",   "-1",   "+-1",   "1.5", "1e-1", "1e20", "1e99999", "18446744073709551616", "1,000", "32.000",
        "1 000", "_1", "1_", "1__0", "0x10", "1.2.3", "1B",  "8MiB", "inf",  "nan"}) {
    EXPECT_EQ(parse_count(text), std::nullopt) << text;
  }
}

TEST(TypedText, SizesHaveDecimalAndBinaryUnits) {
  for (const auto& [text, value] : {Typed{"8MiB", 8 << 20}, Typed{"8 mib", 8 << 20}, Typed{"8MB", 8000000}, Typed{"1.5GiB", 3 << 29},
                                    Typed{"64B", 64}, Typed{"1e3kB", 1000000}, Typed{"1TiB", 1ULL << 40}, Typed{"1_024", 1024}}) {
    EXPECT_EQ(parse_size(text), value) << text;
  }
  for (const char* text : {"MiB", "8M", "-1MiB", "0.1KiB", "8MiBs", "100Mb", "1Gib", "16777216TiB"})
    EXPECT_EQ(parse_size(text), std::nullopt) << text;
}

TEST(TypedText, RealsMayHaveUnderscoresAndSpaces) {
  EXPECT_EQ(parse_real(" 1_000.5\n"), 1000.5);
  EXPECT_EQ(parse_real("+.5"), 0.5);
  EXPECT_EQ(parse_real("-2e-1"), -0.2);
  EXPECT_EQ(parse_real("0,5"), std::nullopt);
}

}  // namespace
}  // namespace diloco
