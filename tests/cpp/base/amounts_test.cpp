#include "diloco/base/amounts.h"

#include <gtest/gtest.h>

namespace diloco {
namespace {

TEST(Amounts, OnlyOneIsSingular) {
  EXPECT_EQ(count_text(0, "round"), "0 rounds");
  EXPECT_EQ(count_text(1, "open round"), "1 open round");
  EXPECT_EQ(count_text(21, "round"), "21 rounds");
}

TEST(Amounts, BytesTakeTheLargestUnitThatFits) {
  EXPECT_EQ(bytes_text(0), "0 B");
  EXPECT_EQ(bytes_text(1023), "1023 B");
  EXPECT_EQ(bytes_text(1024), "1.0 KiB");
  EXPECT_EQ(bytes_text(8544272), "8.1 MiB");
  EXPECT_EQ(bytes_text(std::uint64_t{1} << 50), "1024.0 TiB");
}

}  // namespace
}  // namespace diloco
