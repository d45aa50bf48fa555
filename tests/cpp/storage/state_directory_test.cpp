#include "diloco/storage/state_directory.h"

#include <gtest/gtest.h>

#include <filesystem>
#include <fstream>
#include <iterator>

#include "diloco/base/errors.h"
#include "scratch_dir.h"
#include "sized.h"
#include "storage/stored_run.h"

namespace diloco::test {
namespace {

using diloco::testing::ScratchDir;
namespace fs = std::filesystem;

std::string bytes_of(const fs::path& path) {
  std::ifstream file(path, std::ios::binary);
  return {std::istreambuf_iterator<char>(file), {}};
}
void write(const fs::path& path, const std::string& bytes) { std::ofstream(path, std::ios::binary) << bytes; }

template <class E = StorageError, class F>
std::string refusal(F&& function) {
  try {
    function();
  } catch (const E& error) {
    return error.what();
  }
  return "";
}

class StateDirectoryTest : public ::testing::Test {
 protected:
  std::unique_ptr<StateDirectory> open(const Settings& settings = stored_settings()) {
    return std::make_unique<StateDirectory>(path, settings, disk);
  }
  void store(std::uint64_t from, std::uint64_t to, const Settings& settings = stored_settings()) {
    const auto directory = open(settings);
    for (std::uint64_t n = from; n <= to; ++n) {
      for (FragmentId p = 0; p < 2; ++p) directory->save(model, p, stored_version(*model, p, {1, n}));
    }
  }
  std::vector<fs::path> fragment_files() const {
    std::vector<fs::path> out;
    for (const auto& entry : fs::directory_iterator(path)) {
      if (entry.path().extension() == ".safetensors") out.push_back(entry.path());
    }
    return out;
  }

  ScratchDir scratch;
  const std::string path = scratch.path() + "/run/state";
  Disk disk;
  const std::shared_ptr<const RunModel> model = stored_model();
};

TEST_F(StateDirectoryTest, GivesBackWhatWasStored) {
  EXPECT_FALSE(open()->take_run());
  store(1, 3);
  const auto directory = open();
  const auto run = directory->take_run();
  ASSERT_TRUE(run);
  EXPECT_EQ(run->model, *model);
  EXPECT_EQ(run->epoch, 2u);  // two lives have written here, this is the third
  for (FragmentId p = 0; p < 2; ++p) EXPECT_TRUE(same(*run->fragments[p], stored_version(*model, p, {1, 3})));
  EXPECT_GT(directory->budget_bytes(*model), 0u);
  EXPECT_GT(directory->free_bytes(), 0u);
}

TEST_F(StateDirectoryTest, KeepsSoManyVersionsAndTheBytesThatItStates) {
  Settings settings = stored_settings();
  settings.keep_versions = 3;
  store(1, 9, settings);
  EXPECT_EQ(fragment_files().size(), 7u);  // 3 of each, and the one that only the manifest before names
  std::uint64_t data = 0;
  for (const auto& file : fragment_files()) {
    const std::string bytes = bytes_of(file);
    std::uint64_t header = 0;
    std::memcpy(&header, bytes.data(), sizeof header);
    data += bytes.size() - 8 - header - 2 * 16;  // two rows of merged_to
  }
  EXPECT_LE(data, open(settings)->budget_bytes(*model));
}

// One bit of every seventh byte, in a soak of every one.
TEST_F(StateDirectoryTest, AFlippedBitInAnyFileIsDetected) {
  store(1, 2);
  const auto stride = static_cast<std::size_t>(testing::sized("bytes from flip to flip", 7, 1));
  const auto flip_all = [&](const fs::path& file, const auto& check) {
    const std::string bytes = bytes_of(file);
    for (std::size_t i = 0; i < bytes.size(); i += stride) {
      std::string changed = bytes;
      changed[i] = static_cast<char>(changed[i] ^ (1 << (i % 8)));
      write(file, changed);
      SCOPED_TRACE(file.filename().string() + " byte " + std::to_string(i));
      check();
    }
    write(file, bytes);
  };
  const auto newest = read_state(path);
  for (FragmentId p = 0; p < 2; ++p) {
    flip_all(path + "/" + newest->manifest.fragments[p][0].name, [&] {
      const auto state = read_state(path);
      ASSERT_EQ(state->damage.size(), 1u);
      EXPECT_TRUE(same(*state->run->fragments[p], stored_version(*model, p, {1, 1}))) << "the version before";
    });
  }
  flip_all(path + "/manifest.json", [&] {
    std::optional<ReadState> state;
    const std::string newer = refusal<ConfigError>([&] { state = read_state(path); });
    if (state) {
      ASSERT_EQ(state->damage.size(), 1u);
      EXPECT_TRUE(state->before);
    } else {
      EXPECT_NE(newer.find("newer diloco"), std::string::npos);  // the format number
    }
  });
}

TEST_F(StateDirectoryTest, WhatIsDamagedBeyondTheVersionBeforeIsRefused) {
  store(1, 2);
  for (const auto& file : fragment_files()) fs::resize_file(file, fs::file_size(file) - 1);
  const std::string text = refusal([&] { open(); });
  EXPECT_NE(text.find("holds no state that is whole"), std::string::npos) << text;
  EXPECT_NE(text.find("were written"), std::string::npos) << text;
  EXPECT_NE(text.find("start with an empty directory"), std::string::npos) << text;
}

// A damaged manifest never takes the place of the good one before it.
TEST_F(StateDirectoryTest, GoesOnFromTheManifestBeforeAndKeepsIt) {
  store(1, 2);
  for (int life = 0; life < 3; ++life) {
    write(path + "/manifest.json", "{}");
    const auto directory = open();
    ASSERT_EQ(directory->damage().size(), 1u);
    EXPECT_NE(directory->damage()[0].find("manifest.json"), std::string::npos);
    EXPECT_TRUE(directory->take_run());
  }
  store(3, 3);
  EXPECT_TRUE(open()->damage().empty());
}

TEST_F(StateDirectoryTest, DamagedFilesAndThoseThatOnlyADamagedManifestNamesAreSetAside) {
  store(1, 2);
  const std::string newest = read_state(path)->manifest.fragments[0][0].name;
  write(path + "/" + newest, "damaged");
  EXPECT_NE(open()->damage().at(0).find("kept in '" + path + "/set-aside-1'"), std::string::npos);
  store(3, 6);
  EXPECT_EQ(bytes_of(path + "/set-aside-1/" + newest), "damaged");

  const std::string whole = read_state(path)->manifest.fragments[1][0].name;
  const std::string bytes = bytes_of(path + "/" + whole);
  write(path + "/manifest.json", "damaged too");
  store(7, 9);
  EXPECT_EQ(bytes_of(path + "/set-aside-2/manifest.json"), "damaged too");
  EXPECT_EQ(bytes_of(path + "/set-aside-2/" + whole), bytes);
  EXPECT_TRUE(open()->damage().empty());
}

TEST_F(StateDirectoryTest, AnotherModelTakesNoFragmentOfTheOneBefore) {
  auto other = std::make_shared<RunModel>(*model);
  other->layout.tensors[0].name = "another name";
  store(1, 1);
  open()->save(other, 0, stored_version(*other, 0, {3, 0}));
  const auto run = open()->take_run();
  EXPECT_EQ(run->model, *other);
  EXPECT_TRUE(run->fragments[0]);
  EXPECT_FALSE(run->fragments[1]);
}

TEST_F(StateDirectoryTest, WithoutAManifestFilesOfARunAreNotTakenForAnEmptyDirectory) {
  store(1, 1);
  fs::remove(path + "/manifest.json");
  fs::remove(path + "/manifest.before.json");
  EXPECT_NE(refusal([&] { open(); }).find("it has no manifest"), std::string::npos);
}

TEST_F(StateDirectoryTest, ASecondOwnerIsRefusedAndTheFirstIsNamed) {
  const auto first = open();
  const std::string text = refusal([&] { open(); });
  EXPECT_NE(text.find("in use by process " + std::to_string(::getpid()) + " on host "), std::string::npos) << text;
}

TEST_F(StateDirectoryTest, WhoHasLostTheLockWritesNothingMore) {
  const auto first = open();
  fs::remove(path + "/lock");
  const auto second = open();
  second->save(model, 0, stored_version(*model, 0, {2, 1}));
  EXPECT_NE(refusal([&] { first->save(model, 0, stored_version(*model, 0, {1, 1})); }).find("another one may own"),
            std::string::npos);
  EXPECT_TRUE(same(*read_state(path)->run->fragments[0], stored_version(*model, 0, {2, 1})));
}

TEST_F(StateDirectoryTest, AnotherRunIsRefusedWithBothValues) {
  Settings settings = stored_settings();
  settings.set("run_id", "one");
  store(1, 1, settings);
  for (const auto& [name, value] : {std::pair("run_id", "two"), std::pair("num_fragments", "3"),
                                    std::pair("outer_optimizer", "adam")}) {
    Settings other = settings;
    other.set(name, value);
    const std::string text = refusal<ConfigError>([&] { open(other); });
    EXPECT_NE(text.find(std::string(name) + " = " + settings.get(name) + ", this syncer has " + value), std::string::npos) << text;
  }
  Settings slower = settings;
  slower.set("outer_lr", "0.5");  // what may change in mid-run
  EXPECT_TRUE(open(slower)->take_run());
}

TEST_F(StateDirectoryTest, ANewerFormatIsRefused) {
  store(1, 1);
  std::string text = bytes_of(path + "/manifest.json");
  text.replace(text.find(":1,"), 3, ":4,");
  write(path + "/manifest.json", text);
  EXPECT_NE(refusal<ConfigError>([&] { open(); }).find("newer diloco (format 4, this one reads 3)"), std::string::npos);
}

TEST_F(StateDirectoryTest, AFileInPlaceOfTheDirectoryIsRefused) {
  fs::create_directories(fs::path(path).parent_path());
  write(path, "text");
  EXPECT_NE(refusal([&] { open(); }).find("cannot be"), std::string::npos);
}

}  // namespace
}  // namespace diloco::test
