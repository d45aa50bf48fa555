#include "diloco/storage/regular_file.h"

#include <fcntl.h>
#include <gtest/gtest.h>
#include <sys/stat.h>

#include <cstdio>
#include <fstream>
#include <thread>

#include "diloco/base/errors.h"
#include "scratch_dir.h"

namespace diloco::test {
namespace {

// Wire case 83. Who looks at the name first and opens it then hangs here.
TEST(RegularFile, APipeThatIsSwappedInAtAnyMomentIsRefused) {
  const diloco::testing::ScratchDir folder;
  const std::string name = folder.path() + "/weights", other = folder.path() + "/pipe";
  std::ofstream(name) << "bytes";
  ASSERT_EQ(::mkfifo(other.c_str(), 0600), 0);
  const auto swap = [&] { return ::renameat2(AT_FDCWD, name.c_str(), AT_FDCWD, other.c_str(), RENAME_EXCHANGE); };
  if (swap() != 0) GTEST_SKIP() << "this file system cannot exchange two names";
  const std::jthread swapper([&](std::stop_token stop) {
    while (!stop.stop_requested()) swap();
  });
  for (int read = 0, refused = 0; read < 1000 || refused < 1000;) {
    try {
      RegularFile file(name);
      std::string text(file.left(), '\0');
      file.read(text.data(), text.size());
      ASSERT_EQ(text, "bytes");
      ++read;
    } catch (const StorageError& error) {
      ASSERT_EQ(error.what(), "'" + name + "' is not a regular file");
      ++refused;
    }
  }
}

TEST(RegularFile, OneThatShrinksWhileItIsOpenEndsTooEarly) {
  const diloco::testing::ScratchDir folder;
  const std::string name = folder.path() + "/weights";
  std::ofstream(name) << "bytes";
  RegularFile file(name);
  std::filesystem::resize_file(name, 2);
  char text[5];
  EXPECT_THROW(file.read(text, sizeof text), StorageError);
}

}  // namespace
}  // namespace diloco::test
