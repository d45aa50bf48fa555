#include "diloco/syncer/capture.h"

#include <gtest/gtest.h>

#include <filesystem>
#include <string>
#include <vector>

#include "diloco/base/checksum.h"
#include "diloco/base/errors.h"
#include "diloco/syncer/line_sum.h"
#include "scratch_dir.h"

namespace diloco {
namespace {

std::size_t files_in(const std::string& folder) {
  return static_cast<std::size_t>(std::distance(std::filesystem::directory_iterator(folder), {}));
}

TEST(Capture, EndsOnceAndNeverItsCaller) {
  const testing::ScratchDir dir;
  const std::string folder = dir.path() + "/new/folder";
  std::vector<std::string> told;
  Capture capture({folder, 250}, [&](const std::string& why) { told.push_back(why); });
  for (int i = 0; i < 5; ++i) {
    const std::vector<std::byte> payload(100, std::byte(i / 2));
    capture.keep(payload, checksum(payload));
  }
  EXPECT_EQ(files_in(folder), 2u) << "equal payloads are kept once, and the third does not fit";
  ASSERT_EQ(told.size(), 1u);
  EXPECT_NE(told[0].find("250 bytes"), std::string::npos) << told[0];
  EXPECT_NE(capture.status_json().find("\"bytes\":200"), std::string::npos) << capture.status_json();

  Capture next({folder, 0}, [](const std::string&) { ADD_FAILURE(); });  // of a restarted syncer: what is there counts
  EXPECT_NE(next.status_json().find("\"bytes\":200"), std::string::npos) << next.status_json();
  EXPECT_GT(next.limit_bytes(), 200u);
}

TEST(Capture, FolderThatIsNoneIsRefusedAtTheStart) {
  EXPECT_THROW(Capture({"/dev/null/folder", 0}, nullptr), ConfigError);
  EXPECT_THROW(Capture({"/proc", 0}, nullptr), ConfigError);
}

// The usual check value of CRC-32 is that of "123456789".
TEST(LineSum, IsTheCrc32OfWhatStandsBeforeIt) {
  EXPECT_EQ(with_line_sum("123456789}"), "123456789,\"crc\":\"cbf43926\"}");
}

}  // namespace
}  // namespace diloco
