// Every call of a save, and of taking a directory, with every fault: what is there afterwards is the state before or the new one.
#include <gtest/gtest.h>

#include "diloco/base/errors.h"
#include "scratch_dir.h"
#include "storage/faulty_disk.h"
#include "storage/stored_run.h"

namespace diloco::test {
namespace {

using diloco::testing::ScratchDir;

struct Try {
  ScratchDir folder, shelter;
  FaultyDisk disk{shelter.path()};
  const std::shared_ptr<const RunModel> model = stored_model();
  std::vector<SavedFragment> last;  // by fragment

  std::unique_ptr<StateDirectory> open() {
    return std::make_unique<StateDirectory>(folder.path(), stored_settings(), disk);
  }
  void save(StateDirectory& directory, FragmentId p, std::uint64_t n) {
    const SavedFragment saved = stored_version(*model, p, {1, n});
    directory.save(model, p, saved);
    last.resize(model->plan.size());
    last[p] = saved;
  }
  // What a next syncer gets, from a disk that works.
  std::shared_ptr<const SavedRun> next_incarnation() {
    const ScratchDir unused;
    FaultyDisk healthy(unused.path());
    StateDirectory directory(folder.path(), stored_settings(), healthy);
    EXPECT_TRUE(directory.damage().empty()) << directory.damage().front();
    std::size_t files = 0;
    for (const auto& entry : std::filesystem::directory_iterator(folder.path())) {
      files += entry.path().string().ends_with(".safetensors");
      EXPECT_EQ(entry.path().string().find("next"), std::string::npos) << "left over: " << entry.path();
    }
    EXPECT_LE(files, model->plan.size() * (stored_settings().keep_versions + 1));
    return directory.take_run();
  }
};

// Number of calls that `work` makes after two versions of each fragment have been stored.
std::size_t prepare(Try& t, std::unique_ptr<StateDirectory>& directory) {
  directory = t.open();
  for (std::uint64_t n = 1; n <= 2; ++n) {
    for (FragmentId p = 0; p < 2; ++p) t.save(*directory, p, n);
  }
  return t.disk.calls();
}

TEST(StorageFaults, EveryCallOfASaveWithEveryFault) {
  std::size_t calls = 0;
  {
    Try t;
    std::unique_ptr<StateDirectory> directory;
    const std::size_t before = prepare(t, directory);
    t.save(*directory, 0, 3);
    calls = t.disk.calls() - before;
  }
  ASSERT_GT(calls, 8u);
  for (std::size_t call = 0; call < calls; ++call) {
    for (int fault = 0; fault < kFaults; ++fault) {
      SCOPED_TRACE("call " + std::to_string(call) + ", fault " + std::to_string(fault));
      Try t;
      std::unique_ptr<StateDirectory> directory;
      prepare(t, directory);
      const SavedFragment old = t.last[0], fresh = stored_version(*t.model, 0, {1, 3});
      t.disk.arm(call, static_cast<Fault>(fault));
      bool stored = false, failed = false;
      try {
        t.save(*directory, 0, 3);
        stored = true;
      } catch (const StorageError&) {
        failed = true;
      } catch (const Ended&) {
      }
      EXPECT_TRUE(t.disk.fired());
      if (failed) {
        t.save(*directory, 1, 3);  // the fault is over: whatever it left behind is in nobody's way
        t.save(*directory, 0, 3);
        stored = true;
      }
      directory.reset();
      const auto run = t.next_incarnation();
      ASSERT_TRUE(run);
      EXPECT_TRUE(same(*run->fragments[1], t.last[1]));
      EXPECT_TRUE(same(*run->fragments[0], fresh) || (!stored && same(*run->fragments[0], old)));
      EXPECT_EQ(run->model, *t.model);
    }
  }
}

TEST(StorageFaults, EveryCallOfTakingADirectoryWithEveryFault) {
  std::size_t calls = 0;
  {
    Try t;
    std::unique_ptr<StateDirectory> directory;
    const std::size_t before = prepare(t, directory);
    directory.reset();
    directory = t.open();
    calls = t.disk.calls() - before;
  }
  for (std::size_t call = 0; call < calls; ++call) {
    for (int fault = 0; fault < kFaults; ++fault) {
      SCOPED_TRACE("call " + std::to_string(call) + ", fault " + std::to_string(fault));
      Try t;
      std::unique_ptr<StateDirectory> directory;
      prepare(t, directory);
      directory.reset();
      t.disk.arm(call, static_cast<Fault>(fault));
      try {
        directory = t.open();
      } catch (const StorageError& error) {
        EXPECT_NE(std::string(error.what()).find("cannot be used"), std::string::npos) << error.what();
      } catch (const Ended&) {
      }
      directory.reset();
      const auto run = t.next_incarnation();
      ASSERT_TRUE(run);
      for (FragmentId p = 0; p < 2; ++p) EXPECT_TRUE(same(*run->fragments[p], t.last[p]));
    }
  }
}

}  // namespace
}  // namespace diloco::test
