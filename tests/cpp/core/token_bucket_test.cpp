#include "diloco/core/token_bucket.h"

#include <gtest/gtest.h>

namespace diloco {
namespace {

TEST(TokenBucket, LetsThroughWhatTheRateAllowsWhateverThePieces) {
  for (const std::uint64_t piece : {10u, 1000u, 50'000u}) {
    TokenBucket bucket;
    std::uint64_t passed = 0;
    TimePoint now = 100.0;
    while (now < 200.0) {
      while (bucket.open(now)) {
        bucket.pass(piece, 10'000, now);
        passed += piece;
      }
      ASSERT_GT(bucket.opens_at(), now);
      now = bucket.opens_at();
    }
    EXPECT_NEAR(static_cast<double>(passed), 1e6, 200.0 + 2.0 * static_cast<double>(piece));
  }
}

TEST(TokenBucket, SavesNothingUpAndWithoutARateHoldsNothingBack) {
  TokenBucket bucket;
  bucket.pass(1000, 1000, 0.0);
  EXPECT_FALSE(bucket.open(0.5));
  EXPECT_TRUE(bucket.open(50.0));
  bucket.pass(1000, 1000, 50.0);  // a long silence buys no burst
  EXPECT_FALSE(bucket.open(50.5));
  TokenBucket free;
  free.pass(1'000'000, 0, 0.0);
  EXPECT_TRUE(free.open(0.0));
}

}  // namespace
}  // namespace diloco
