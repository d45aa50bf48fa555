// The syncer's program with a merge device that fails for good after a while.
#include <gtest/gtest.h>

#include <atomic>
#include <csignal>
#include <fstream>
#include <future>

#include "diloco/storage/shard_folders.h"
#include "learner/bowl.h"
#include "scratch_dir.h"

namespace diloco {
namespace {

struct LostDevice : ::testing::Test {
  static constexpr int kGoodRounds = 20;
  static inline std::atomic<int> rounds;

  static MergeDevice open(const std::string& name, const SyncerOptions&) {
    rounds = 0;
    return {name, [](const MergeJob&, std::size_t, auto, const Parallel&) -> MergedTensor {
              if (++rounds > kGoodRounds) throw std::runtime_error("launch failure");
              return [merged = 0.0F] { return &merged; };
            }};
  }

  // It gets SIGTERM if it is still merging long after the failure.
  int exit_status(bool launched, bool disk_works) {
    const std::string endpoint_file = dir.path() + "/endpoint";
    std::vector<std::string> words{"syncer",         "--bind=127.0.0.1:0",        "--merge-device=flaky",
                                   "--sync-every=8", "--state-dir=" + dir.path(), "--endpoint-file=" + endpoint_file};
    if (launched) words.emplace_back("--launched");
    std::vector<char*> argv(words.size());
    std::ranges::transform(words, argv.begin(), [](std::string& word) { return word.data(); });
    auto status = std::async(std::launch::async, run_syncer_program, static_cast<int>(argv.size()), argv.data(), &open);
    const auto ended = [&] { return status.wait_for(std::chrono::seconds(0)) == std::future_status::ready; };
    std::string endpoint;
    EXPECT_TRUE(testing::wait_until([&] { return static_cast<bool>(std::ifstream(endpoint_file) >> endpoint); }));
    if (!disk_works) std::filesystem::remove(dir.path() + "/lock");
    testing::Bowl bowl(1.0F, {{"w", {1}}});
    const auto learner = testing::Net(false).learner(endpoint, testing::named("a"), bowl.store);
    EXPECT_TRUE(testing::train_until(*learner, bowl, 0.01F, [&] { return ended() || rounds > 5 * kGoodRounds; }));
    if (!ended()) std::raise(SIGTERM);
    return status.get();
  }

  testing::ScratchDir dir;
};

TEST_F(LostDevice, ALaunchedShardStoresItsLastRoundAndExits) {
  ::testing::internal::CaptureStderr();
  EXPECT_EQ(exit_status(true, true), 1);
  const std::string said = ::testing::internal::GetCapturedStderr();
  EXPECT_TRUE(said.find("[merge-on-host]") != std::string::npos) << said;
  EXPECT_TRUE(said.find("[merge-device-lost]") != std::string::npos) << said;
  EXPECT_EQ(stored_state(dir.path()).steps.at(0), static_cast<std::uint64_t>(rounds));
}

TEST_F(LostDevice, AShardThatNothingWouldRestartStays) { EXPECT_EQ(exit_status(false, true), 0); }

TEST_F(LostDevice, AShardThatCannotStoreStays) { EXPECT_EQ(exit_status(true, false), 0); }

}  // namespace
}  // namespace diloco
