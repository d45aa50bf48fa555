// Runs of real learners, made again from what the syncer wrote down: the same bits, whatever the settings.
#include "diloco/replay/replay.h"

#include <gtest/gtest.h>

#include <atomic>
#include <filesystem>
#include <fstream>
#include <map>
#include <string>
#include <thread>
#include <vector>

#include "diloco/base/errors.h"
#include "learner/bowl.h"
#include "scratch_dir.h"

namespace diloco {
namespace {

using testing::Bowl;
using Kind = Replayed::Kind;

// What a run of three learners leaves.
struct Recorded {
  testing::ScratchDir dir;
  std::string capture = dir.path() + "/capture";
  std::vector<std::string> lines;
  std::vector<std::vector<float>> weights;
};

void record(const std::map<std::string, std::string>& settings, Recorded* out) {
  testing::Net net(true);
  SyncerOptions options;
  options.settings = testing::small_settings();
  for (const auto& [name, value] : settings) options.settings.set(name, value);
  options.event_log = out->dir.path() + "/events.jsonl";
  options.capture.folder = out->capture;
  options.merge_threads = 2;
  const auto syncer = net.syncer(options);
  std::vector<std::thread> threads;
  std::atomic<int> finished{0};
  for (int i = 0; i < 3; ++i) {
    threads.emplace_back([&, i] {
      Bowl bowl(static_cast<float>(i), testing::bowl_shapes(), 5.0f * static_cast<float>(i));
      const auto learner = net.learner(syncer->endpoint(), testing::named("learner-" + std::to_string(i)), bowl.store);
      learner->join(10);
      bool counted = false;
      EXPECT_TRUE(testing::train_until(*learner, bowl, 0.05f, [&] {
        if (!counted && learner->stats().contributions_merged >= 6) counted = ++finished > 0;
        return finished == 3;
      }));
      learner->close(1.0);
    });
  }
  for (auto& thread : threads) thread.join();
  syncer->stop(5.0);
  out->weights = syncer->weights();
  std::ifstream log(options.event_log);
  for (std::string line; std::getline(log, line);) out->lines.push_back(line);
}

struct Case {
  const char* name;
  std::map<std::string, std::string> settings;
};
std::ostream& operator<<(std::ostream& out, const Case& one) { return out << one.name; }

struct Replays : ::testing::TestWithParam<Case> {};

TEST_P(Replays, MakeEveryVersionAgainToTheBit) {
  Recorded run;
  ASSERT_NO_FATAL_FAILURE(record(GetParam().settings, &run));
  for (const unsigned threads : {1u, 3u}) {
    Replay replay(run.capture, threads);
    int same = 0;
    for (const std::string& line : run.lines) {
      const Replayed done = replay.take(line);
      ASSERT_EQ(done.text, "") << line;
      same += done.kind == Kind::kSame;
    }
    EXPECT_GT(same, 6);
    EXPECT_EQ(replay.weights(), run.weights);
  }
}

INSTANTIATE_TEST_SUITE_P(
    Settings, Replays,
    ::testing::Values(Case{"defaults", {}},
                      Case{"nesterov", {{"outer_optimizer", "nesterov"}, {"outer_momentum", "0.5"}, {"min_quorum", "2"}}},
                      Case{"adam", {{"outer_optimizer", "adam"}, {"merge", "mean"}, {"wire_dtype", "int8"}}},
                      Case{"compressed_downlink", {{"downlink_dtype", "int8"}}},
                      Case{"anchor_of_the_syncer", {{"anchor", "syncer"}, {"staleness_discount", "0.5"}}},
                      Case{"arrival", {{"trigger", "arrival"}, {"grace", "none"}, {"weights", "equal"}}}),
    [](const auto& info) { return std::string(info.param.name); });

// The first line of this event.
std::string* find(std::vector<std::string>& lines, const std::string& event) {
  for (std::string& line : lines) {
    if (line.find("\"event\":\"" + event + "\"") != std::string::npos) return &line;
  }
  return nullptr;
}

std::string first_trouble(const Recorded& run, Kind kind) {
  Replay replay(run.capture, 1);
  for (const std::string& line : run.lines) {
    const Replayed done = replay.take(line);
    if (done.text.empty()) continue;
    EXPECT_EQ(done.kind, kind) << done.text;
    return done.text;
  }
  return "";
}

TEST(Replay, SaysWhatDiffersOrIsMissing) {
  Recorded run;
  ASSERT_NO_FATAL_FAILURE(record({{"outer_optimizer", "nesterov"}, {"outer_momentum", "0.5"}}, &run));
  const auto lines = run.lines;
  const auto forged = [&](const char* event, const std::string& key, const std::string& with) {
    run.lines = lines;
    std::string& line = *find(run.lines, event);
    const auto at = line.find("\"" + key + "\":") + key.size() + 3;
    line.replace(at, with.size(), with);
    return first_trouble(run, Kind::kDiffers);
  };
  EXPECT_NE(forged("merge", "theta", "\"0000000000000000\"").find("checksum of the weights: the log says 0000000000000000"),
            std::string::npos);
  EXPECT_NE(forged("merge", "outer_state", "\"0000000000000000\"").find("checksum of the outer state"), std::string::npos);
  EXPECT_NE(forged("merge", "weight", "7").find("weight of learner"), std::string::npos);

  run.lines = lines;
  run.lines.erase(run.lines.begin() + (find(run.lines, "merge") - run.lines.data()));
  EXPECT_NE(first_trouble(run, Kind::kDiffers).find("lines are missing"), std::string::npos);

  run.lines = lines;
  for (const auto& file : std::filesystem::directory_iterator(run.capture)) {
    std::fstream(file.path(), std::ios::in | std::ios::out | std::ios::binary).put('\x7f');
  }
  EXPECT_NE(first_trouble(run, Kind::kNotCaptured).find("is damaged"), std::string::npos);
  std::filesystem::remove_all(run.capture);
  EXPECT_NE(first_trouble(run, Kind::kNotCaptured).find("is not there"), std::string::npos);
}

// Neither the log nor the payloads can be written: it is said, and merging goes on.
TEST(Replay, OfARunOnAFullDiskIsNotThereButTheRunIs) {
  if (!std::filesystem::exists("/dev/full")) GTEST_SKIP() << "no /dev/full here";
  const testing::ScratchDir dir;
  std::atomic<int> told{0};
  testing::Net net(true);
  SyncerOptions options;
  options.settings = testing::small_settings();
  options.event_log = "/dev/full";
  options.capture = {dir.path(), 1};
  options.log = [&](LogLevel level, const std::string& text) {
    if (level == LogLevel::kError) told += text.find("cannot be written") != std::string::npos || text.find("nothing more is kept") == 0;
  };
  const auto syncer = net.syncer(options);
  Bowl bowl(1.0f);
  const auto learner = net.learner(syncer->endpoint(), testing::named("a"), bowl.store);
  ASSERT_TRUE(learner->join(10));
  EXPECT_TRUE(testing::train_until(*learner, bowl, 0.05f, [&] { return learner->stats().contributions_merged >= 4; }));
  EXPECT_EQ(told, 2);
}

TEST(Replay, RefusesLinesThatNoSyncerWrites) {
  Replay replay("/nonexistent", 1);
  for (const char* line : {"", "{}", "[]", R"({"event":7})", R"({"event":"start"})", R"({"event":"merge","fragment":0})",
                           R"({"event":"plan","layout":[{"name":"a","shape":[2],"dtype":"f","aliases":[]}],"fragments":[]})",
                           R"({"event":"start","settings":{"no_such_setting":"1"}})"}) {
    EXPECT_THROW(replay.take(line), ConfigError) << line;
  }
}

}  // namespace
}  // namespace diloco
