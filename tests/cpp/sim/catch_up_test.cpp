// F075: a crowd that lacks the whole model is served a few at a time.
#include "sim/bare_syncer.h"

namespace diloco::sim {
namespace {

// Learner i has the peers 2i + 1 and 2i + 2. The model is eight credit windows.
struct CatchingUp : BareSyncer {
  static constexpr std::uint64_t kWindow = 1 << 10;
  using Learners = std::vector<std::size_t>;

  CatchingUp() {
    settings.max_full_transfers = 2;
    settings.heartbeat_timeout_s = 600.0;
    settings.chunk_bytes = settings.credit_window_bytes = kWindow;
    layout = small_layout(2, 32, 31);
    make();
    for (std::size_t i = 0; i < 5; ++i) sessions.push_back(join(2 * i + 1, i + 1, kWindow, "learner-" + std::to_string(i)));
    for (FragmentId p = 0; p < 2; ++p) upload(2, 1, sessions[0], p, p + 1, {});
  }
  void read(std::size_t i, int windows) {
    for (; windows > 0; --windows) {
      Header credit = header_of(MessageType::kCredit, i + 1, sessions[i]);
      credit.total = chunk_bytes_to(2 * i + 2);
      credit.offset = credit.total + kWindow;
      frame(2 * i + 1, credit);
    }
  }
  void pass(Seconds seconds) {
    now += seconds;
    handle(Tick{});
  }
  Learners served() const {
    Learners learners;
    for (std::size_t i = 0; i < sessions.size(); ++i) {
      if (chunk_bytes_to(2 * i + 2) > 0) learners.push_back(i);
    }
    return learners;
  }
  std::vector<SessionId> sessions;
};

TEST_F(CatchingUp, GoesInTurnsInTheOrderOfComing) {
  read(4, 10);
  EXPECT_EQ(served(), (Learners{0, 1}));
  read(1, 10);
  EXPECT_EQ(served(), (Learners{0, 1, 2}));
  handle(PeerGoneEvent{7, "killed while it waits"});
  handle(PeerGoneEvent{1, "killed in its turn"});
  EXPECT_EQ(served(), (Learners{0, 1, 2, 4}));
}

TEST_F(CatchingUp, ASlowReaderLosesItsTurnAndIsServedOn) {
  pass(3.0);
  read(1, 2);
  EXPECT_EQ(served(), (Learners{0, 1}));
  pass(3.0);
  EXPECT_EQ(served(), (Learners{0, 1, 2}));
  read(0, 10);
  EXPECT_GT(chunk_bytes_to(2), 7 * kWindow);
}

TEST(Crowd, ReturnsInTurnsWhileRoundsGoOn) {
  auto options = cluster_of(std::vector<Seconds>(64, 1.0), 6, 2);
  options.settings.max_full_transfers = 4;
  options.settings.chunk_bytes = options.settings.credit_window_bytes = 128;
  options.delay_s = 0.2;
  Cluster cluster(options);
  const auto crowds_served = [&] {
    return std::ranges::count_if(cluster.log_lines(), [](const std::string& line) { return line.starts_with("all waiting learners have been served"); });
  };
  cluster.run_until(50.0);
  ASSERT_EQ(crowds_served(), 1);
  cluster.kill_syncer();
  cluster.start_syncer();
  const std::size_t merged = cluster.merges().size();
  while (crowds_served() == 1 && cluster.now() < 120.0) cluster.run_until(cluster.now() + 1.0);
  ASSERT_EQ(crowds_served(), 2);
  EXPECT_GT(cluster.merges().size(), merged + 2);
  cluster.run_until(cluster.now() + 20.0);
  for (const LearnerSpec& learner : options.learners) EXPECT_GT(merges_with(cluster, learner.id, 0, 50.0), 0u) << learner.id;
  expect_sound(cluster);
}

}  // namespace
}  // namespace diloco::sim
