#include "diloco/syncer/offload.h"

#include <nlohmann/json.hpp>

#include "merge/jobs.h"

namespace diloco {
namespace {

TEST(Offload, AFailingDeviceCostsNoRoundAndEachReasonIsSaidOnce) {
  test::JobBuilder builder({{test::tensor("w", {2})}}, {0, 0});
  builder.add({1, 1}, 1.0);
  int calls = 0;
  test::Floats merged;
  const auto device = [&](const MergeJob&, std::size_t, auto, const Parallel&) -> MergedTensor {
    if (++calls <= 2) throw std::runtime_error("out of memory, " + std::to_string(calls) + " MiB free\nand a backtrace");
    merged.assign(2, calls == 3 ? NAN : 1.0F);
    return [&] { return merged.data(); };
  };
  std::vector<std::string> said;
  Offload offload({"cuda:1", device}, [&](const std::string& text) { said.push_back(text); });
  BufferPool pool;
  for (int i = 0; i < 4; ++i)
    EXPECT_EQ(test::floats_of(*offload.merge(0, builder.job, pool, serially).next->theta), (test::Floats{-1, -1}));
  ASSERT_EQ(said.size(), 2U);
  EXPECT_TRUE(said[0].ends_with("out of memory, 1 MiB free")) << said[0];
  const nlohmann::json wanted{{"name", "cuda:1"}, {"merges", 1}, {"fallbacks", 3}, {"reason", "its result was not finite"}};
  EXPECT_EQ(nlohmann::json::parse(offload.status_json()), wanted);
}

// Each letter is a round of that fragment, in which the device fails if it is a capital.
bool needs_restart_after(std::string_view rounds) {
  test::JobBuilder builder({{test::tensor("w", {2})}}, {0, 0});
  builder.add({1, 1}, 1.0);
  const test::Floats merged{1, 1};
  const auto device = [&](const MergeJob&, std::size_t, auto, const Parallel&) -> MergedTensor {
    if (rounds.front() < 'a') throw std::runtime_error("launch failure");
    return [&] { return merged.data(); };
  };
  Offload offload({"cuda:0", device}, [](const std::string&) {});
  BufferPool pool;
  for (; !rounds.empty(); rounds.remove_prefix(1)) offload.merge(std::tolower(rounds.front()), builder.job, pool, serially);
  return offload.needs_restart();
}

TEST(Offload, OnlyALastingFailureOfWhatHadWorkedNeedsARestart) {
  for (const char* rounds : {"abABABA", "aBaABABABABA"}) EXPECT_TRUE(needs_restart_after(rounds)) << rounds;
  for (const char* rounds : {"abABAB", "abABABaBABA", "ABABABABAB", "aBABABABABAB"}) EXPECT_FALSE(needs_restart_after(rounds)) << rounds;
}

}  // namespace
}  // namespace diloco
