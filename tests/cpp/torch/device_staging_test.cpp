// Staging in two halves over streams that record what is asked of them; the tensors are on the CPU, where the operator has a body.
#include <ATen/ATen.h>
#include <gtest/gtest.h>

#include <cstring>

#include "diloco/torch/device/device_staging.h"
#include "diloco/torch/ops/ops.h"
#include "torch/recorded_streams.h"

namespace diloco {
namespace {

using testing::RecordedStreams;

struct StagingCase {
  std::vector<std::string> record;
  DeviceStaging staging{std::make_shared<RecordedStreams>(&record)};
  std::vector<at::Tensor> parameters{at::randn({7, 9}), at::randn({100}).to(at::kBFloat16), at::empty({0})};
  std::vector<at::Tensor> anchors{at::randn({7, 9}), at::randn({100}), at::empty({0})};
  std::vector<std::int64_t> offsets{0, 128, 576}, codecs{1, 0, 0};
  std::vector<std::byte> out = std::vector<std::byte>(640, std::byte{0x77});

  void begin() {
    std::vector<DeviceStaging::Piece> pieces;
    for (std::size_t i = 0; i < parameters.size(); ++i) {
      pieces.push_back({parameters[i], static_cast<const float*>(anchors[i].data_ptr()), static_cast<Codec>(codecs[i]),
                        static_cast<std::uint64_t>(offsets[i])});
    }
    staging.begin(pieces, out);
  }
  std::vector<std::byte> expected() {
    at::Tensor bytes = at::full({640}, 0x77, at::kByte);
    ops::fragment_diff(parameters, anchors, bytes, offsets, codecs);
    std::vector<std::byte> values(640);
    std::memcpy(values.data(), bytes.data_ptr(), 640);
    return values;
  }
};

TEST(DeviceStaging, QueuesBesideTheTrainingAndWaitsForItsOwnStreamAlone) {
  StagingCase given;
  const auto before = given.out;
  const auto expected = given.expected();
  given.begin();
  EXPECT_TRUE(given.staging.under_way());
  EXPECT_EQ(given.out, before);  // nothing has been waited for
  given.parameters[0].fill_(5.0);  // the next step
  given.staging.finish();
  EXPECT_EQ(given.out, expected);
  EXPECT_FALSE(given.staging.under_way());
  const std::vector<std::string> order = {"on side {",          "host memory", "host memory", "side follows current", "mark 1",
                                          "current follows 1",  "mark 2",      "}",           "host waits for 2"};
  EXPECT_EQ(given.record, order);
}

TEST(DeviceStaging, TakesNoFurtherMemoryOnceItHasRun) {
  StagingCase given;
  for (int step = 0; step < 5; ++step) {
    given.begin();
    given.begin();  // two fragments
    given.staging.finish();
    EXPECT_EQ(given.out, given.expected());
  }
  EXPECT_EQ(std::count(given.record.begin(), given.record.end(), "host memory"), 4);
}

TEST(DeviceStaging, NothingToStageAsksNothing) {
  StagingCase given;
  given.staging.finish();
  given.staging.begin({}, {});
  EXPECT_TRUE(given.record.empty());
}

}  // namespace
}  // namespace diloco
