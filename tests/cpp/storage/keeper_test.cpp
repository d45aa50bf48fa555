#include "diloco/storage/keeper.h"

#include <gtest/gtest.h>

#include <algorithm>
#include <atomic>
#include <cerrno>
#include <filesystem>
#include <nlohmann/json.hpp>

#include "scratch_dir.h"
#include "storage/stored_run.h"

namespace diloco::test {
namespace {

// Full until there is room; says when it has been asked.
class FullDisk : public Disk {
 public:
  std::atomic<bool> full{false};
  std::atomic<std::uint64_t> refused{0};
  int write(int file, std::span<const std::byte> bytes, std::size_t* written) override {
    if (!full) return Disk::write(file, bytes, written);
    ++refused;
    refused.notify_all();
    return ENOSPC;
  }
};

struct Kept {
  testing::ScratchDir folder;
  FullDisk disk;
  const std::shared_ptr<const RunModel> model = stored_model();
  std::mutex mutex;
  std::condition_variable changed;
  std::vector<Version> persisted;
  std::vector<std::string> lines;
  std::unique_ptr<Keeper> keeper;

  explicit Kept(Durability durability) {
    Settings settings = stored_settings();
    settings.durability = durability;
    const auto add = [this](auto& list, auto value) {
      const std::lock_guard lock(mutex);
      list.push_back(std::move(value));
      changed.notify_all();
    };
    keeper = std::make_unique<Keeper>(std::make_unique<StateDirectory>(folder.path(), settings, disk), settings,
                                      Keeper::Told{[=, this](Persisted done) { add(persisted, done.version); },
                                                   [=, this](LogLevel, std::string text) { add(lines, std::move(text)); }});
  }
  void put(FragmentId p, std::uint64_t n) { keeper->put({stored_version(*model, p, {1, n}), p, model}); }
  template <class C> void wait(C condition) {
    std::unique_lock lock(mutex);
    changed.wait(lock, condition);
  }
  std::size_t lines_with(const std::string& text) const {
    return static_cast<std::size_t>(std::count_if(lines.begin(), lines.end(), [&](const std::string& line) {
      return line.find(text) != std::string::npos;
    }));
  }
};

TEST(Keeper, StoresWhatIsWaitingBeforeItEnds) {
  Kept t(Durability::kAsync);
  for (std::uint64_t n = 1; n <= 50; ++n) {
    for (FragmentId p = 0; p < 2; ++p) t.put(p, n);
  }
  for (int stored = 0; stored == 0;) {
    const auto now = nlohmann::json::parse(t.keeper->status_json());
    stored = now["stored"];
    ASSERT_EQ(stored + now["replaced"].get<int>() + now["waiting"].get<int>(), 100);
  }
  t.keeper->stop();
  const auto status = nlohmann::json::parse(t.keeper->status_json());
  EXPECT_EQ(status["stored"].get<int>() + status["replaced"].get<int>(), 100);
  EXPECT_TRUE(t.persisted.empty());  // async: nobody waits for it
  for (FragmentId p = 0; p < 2; ++p) {
    EXPECT_TRUE(same(*read_state(t.folder.path())->run->fragments[p], stored_version(*t.model, p, {1, 50})));
  }
  EXPECT_EQ(t.lines_with("takes at most"), 1u);
}

TEST(Keeper, TheRecordsOfTheDataAreNeverNewerThanTheStoredWeights) {
  testing::ScratchDir folder;
  Disk disk;
  Settings settings = stored_settings();
  settings.durability = Durability::kMerge;
  const auto model = stored_model();
  const auto check = [&](const Persisted&) {
    const SavedRun run = *read_state(folder.path())->run;
    for (const auto& fragment : run.fragments) EXPECT_LE(std::stoull("0" + run.data), fragment ? fragment->state->version.n : 0);
  };
  Keeper keeper(std::make_unique<StateDirectory>(folder.path(), settings, disk), settings, {check, [](LogLevel, const std::string&) {}});
  for (std::uint64_t n = 1; n <= 50; ++n) {
    for (FragmentId p = 0; p < 2; ++p) keeper.put({stored_version(*model, p, {1, n}), p, model}, std::to_string(n - 1 + p));
  }
  keeper.stop();
  EXPECT_EQ(read_state(folder.path())->run->data, "50");
}

// Calls a function before each file is made, which sees what a kill at that moment would leave.
class WatchedDisk : public Disk {
 public:
  std::function<void()> look = [] {};
  int create(const std::string& path, int* file) override {
    look();
    return Disk::create(path, file);
  }
};

struct Paced {
  testing::ScratchDir folder;
  WatchedDisk disk;
  const std::shared_ptr<const RunModel> model = stored_model();
  Keeper keeper;

  static Settings settings() {
    Settings made = stored_settings();
    made.durability = Durability::kAsync;
    return made;
  }
  explicit Paced(double rest)
      : keeper(std::make_unique<StateDirectory>(folder.path(), settings(), disk), settings(), {{}, [](LogLevel, const std::string&) {}},
               {rest, 0}) {
    put(2);
    put(3);
    await_idle();
  }
  // The fragments take turns, and the record is the number of the merge.
  void put(std::uint32_t merge) { keeper.put({stored_version(*model, merge % 2, {1, merge}), merge % 2, model}, std::to_string(merge)); }
  int status(const char* key) const { return nlohmann::json::parse(keeper.status_json())[key]; }
  void await_idle() const {
    while (status("waiting") > 0) std::this_thread::yield();
  }
  std::uint64_t stored_cut() const {
    const SavedRun run = *read_state(folder.path())->run;
    const std::uint64_t merge = std::stoull(run.data);
    for (const std::uint64_t n : {merge - 1, merge}) EXPECT_EQ(run.fragments[n % 2]->state->version.n, n);
    return merge;
  }
};

TEST(Keeper, ARestingDiskGetsOnlyOrdersUntilItIsUrgentOrTheEnd) {
  Paced t(1e7);
  for (std::uint32_t merge = 4; merge <= 20; ++merge) t.put(merge);
  t.keeper.put_ordered({{"outer_lr", "0.5"}});
  while (read_state(t.folder.path())->manifest.ordered.empty()) std::this_thread::yield();
  EXPECT_EQ(t.stored_cut(), 3u);
  t.keeper.set_urgent(true);
  t.await_idle();
  EXPECT_EQ(t.stored_cut(), 20u);
  t.keeper.set_urgent(false);
  for (std::uint32_t merge = 21; merge <= 30; ++merge) t.put(merge);
  t.keeper.stop();
  EXPECT_EQ(t.stored_cut(), 30u);
  EXPECT_EQ(t.status("stored"), 6);
}

TEST(Keeper, ARestingDiskGetsLaterRecordsUntilTheNextCut) {
  Paced t(1e7);
  t.put(4);
  while (read_state(t.folder.path())->run->later.empty()) std::this_thread::yield();
  const LaterRecords later = read_state(t.folder.path())->run->later.front();
  EXPECT_EQ(later.data, "4");
  EXPECT_EQ(later.versions, (std::vector<Version>{{1, 4}, {1, 3}}));
  EXPECT_EQ(t.stored_cut(), 3u);
  t.keeper.stop();
  EXPECT_TRUE(read_state(t.folder.path())->run->later.empty());
}

TEST(Keeper, LaterRecordsAreFewAndReachBack) {
  testing::ScratchDir folder;
  Disk disk;
  const auto model = stored_model();
  StateDirectory directory(folder.path(), stored_settings(), disk);
  for (FragmentId p : {0, 1}) directory.save(model, p, stored_version(*model, p, {1, 0}));
  for (std::uint32_t n = 1; n <= 21; ++n) directory.save_later({{{1, n}, {1, n}}, ""});
  std::set<std::uint64_t> kept;
  for (const auto run = read_state(folder.path())->run; const LaterRecords& one : run->later) kept.insert(one.versions[0].n);
  EXPECT_EQ(kept, (std::set<std::uint64_t>{8, 16, 18, 20, 21}));
}

TEST(Keeper, AKillWhileMergesOutrunTheDiskLeavesTheWeightsAndTheRecordsOfOneMoment) {
  Paced t(0.1);
  std::uint32_t merge = 4;
  std::set<std::uint64_t> cuts;
  t.disk.look = [&] {
    cuts.insert(t.stored_cut());
    t.keeper.set_urgent(merge > 40 && merge < 60);
    for (int i = 0; i < 3 && merge < 100; ++i) t.put(++merge);
  };
  t.put(4);
  t.await_idle();
  t.keeper.stop();
  EXPECT_GT(cuts.size(), 4u);
  drop_older_versions(t.folder.path());
  EXPECT_EQ(t.stored_cut(), 100u);
  EXPECT_EQ(std::distance(std::filesystem::directory_iterator(t.folder.path()), {}), 5);  // with the lock and two manifests
}

TEST(Keeper, ADiskThatIsFullIsSaidAndTriedAgainAndNewerVersionsReplaceOlderOnes) {
  for (const Durability durability : {Durability::kAsync, Durability::kMerge}) {
    Kept t(durability);
    t.disk.full = true;
    t.put(0, 1);
    t.disk.refused.wait(0);
    t.put(0, 2);
    t.wait([&] { return t.lines_with("No space left on device") == 1; });
    EXPECT_EQ(t.lines_with(durability == Durability::kMerge ? "no new weights are sent" : "training continues"), 1u);
    EXPECT_TRUE(t.persisted.empty());
    t.disk.full = false;
    t.wait([&] { return t.lines_with("stored again") == 1; });
    if (durability == Durability::kMerge) t.wait([&] { return t.persisted.size() == 1; });
    t.keeper->stop();
    EXPECT_TRUE(same(*read_state(t.folder.path())->run->fragments[0], stored_version(*t.model, 0, {1, 2})));
    const auto status = nlohmann::json::parse(t.keeper->status_json());
    EXPECT_GT(status["failures"], 0);
    EXPECT_EQ(status["error"], "");
  }
}

}  // namespace
}  // namespace diloco::test
