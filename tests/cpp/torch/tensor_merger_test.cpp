// A merge device against the host, with torch's CPU as the device. tests/python/syncer/test_merge_device.py runs it on an accelerator.
#include "diloco/torch/device/tensor_merger.h"

#include <ATen/record_function.h>

#include <future>
#include <mutex>
#include <set>
#include <thread>

#include "diloco/codec/parts.h"
#include "diloco/merge/arrival_screen.h"
#include "diloco/merge/merge_job.h"
#include "merge/jobs.h"

namespace diloco {
namespace {

// A round under preset = auto, but for the codec, of one process and of an island whose tensors are cut in three ways.
class TensorMergerWith : public ::testing::TestWithParam<const char*> {
 protected:
  MergeJob round_of(const char* rule, bool with_island = true) const {
    const Settings settings =
        Settings::from_map({{"preset", "auto"}, {"merge", rule}, {"wire_dtype", GetParam()}, {"downlink_dtype", GetParam()}});
    const FragmentFormat format = fragment_format(layout_, make_plan(layout_, Fragmenter::kBalanced, 1), 0, settings);
    const auto state = test::state_of(test::random_floats(layout_.numel(), 1), test::random_floats(layout_.numel(), 2));
    MergeJob job = merge_job(settings, format, state, noise(format.image_layout, 3));
    for (const unsigned weight : {3, 0, 7}) {
      const BufferPtr payload = noise(job.in, 4 + weight);
      job.members.push_back({"process", payload, 1.0 * weight, screen(job.in, payload->data()).norms, nullptr});
    }
    job.members.back().base_image = noise(job.out, 5);
    if (with_island) job.members.push_back(island(job.in));
    return job;
  }

  static MergeResult on_device(const MergeJob& job, const SyncerOptions& options = {}) {
    BufferPool pool;
    return run_merge(job, pool, serially, open_merge_device("cpu", options).merge);
  }

  static void expect_the_hosts_bytes(const MergeJob& job) {
    const MergeResult found = on_device(job), wanted = run_merge(job);
    ASSERT_TRUE(found.ok && wanted.ok);
    EXPECT_TRUE(std::ranges::equal(found.next->theta->bytes(), wanted.next->theta->bytes()));
    EXPECT_TRUE(std::ranges::equal(found.next->outer_state->bytes(), wanted.next->outer_state->bytes()));
    EXPECT_TRUE(std::ranges::equal(found.image.bytes->bytes(), wanted.image.bytes->bytes()));
    EXPECT_TRUE(!job.shadow || std::ranges::equal(found.change.bytes->bytes(), wanted.change.bytes->bytes()));
  }

 private:
  static BufferPtr noise(const PayloadLayout& layout, unsigned seed) {
    BufferPtr payload = Buffer::make(layout.bytes);
    encode_payload(layout, test::random_floats(layout.numel, seed).data(), payload->data());
    return payload;
  }

  MergeMember island(const PayloadLayout& whole) const {
    std::vector<Part> parts;
    parts.reserve(4);
    for (std::int64_t r = 0; r < 4; ++r) {
      parts.push_back({{{50 * r, 0}, {50, 77}}, {{0, 25 * r}, {130, 25}}, {{0, 20 * (r / 2), 15 * (r % 2)}, {3, 20, 15}}, {{0}, {51}}});
    }
    const auto parted = std::make_shared<PartedLayout>(layout_, whole, parts, owners(parts));
    const BufferPtr kept = Buffer::make(parted->bytes());
    for (const PartedLayout::Piece& piece : parted->pieces()) {
      encode(piece.codec, test::random_floats(piece.box.size(), piece.kept_at).data(), piece.box.size(), kept->data() + piece.kept_at);
    }
    return {"island", kept, 2.0, ArrivalScreen(*parted).finish(kept->data()).norms, nullptr, parted};
  }

  const Layout layout_{
      {test::tensor("a", {200, 77}), test::tensor("b", {130, 100}), test::tensor("c", {3, 40, 30}), test::tensor("d", {51})}};
};
INSTANTIATE_TEST_SUITE_P(Codec, TensorMergerWith, ::testing::Values("f32", "bf16", "int8", "int4"));

TEST_P(TensorMergerWith, AnIncompleteLastRoundOfAnyIslandHasTheHostsBytes) {
  for (const char* rule : {"iso", "mean"}) {
    MergeJob job = round_of(rule);
    expect_the_hosts_bytes(job);
    job.share = 0.7;
    job.as_sent = true;
    expect_the_hosts_bytes(job);
  }
}

// On a GPU, each further thread would take a workspace of cuBLAS.
TEST_P(TensorMergerWith, OneThreadComputesWhicheverThreadsMerge) {
  static std::mutex mutex;
  static std::set<std::thread::id> computing;
  computing.clear();
  const auto note = [](const at::RecordFunction& call) -> std::unique_ptr<at::ObserverContext> {
    const std::lock_guard lock(mutex);
    if (std::string_view(call.name()) == "aten::mul_") computing.insert(std::this_thread::get_id());
    return nullptr;
  };
  MergeJob job = round_of("iso");
  job.members[2].base_image = nullptr;  // The device then runs a tensor ahead of the host.
  const TensorMerger device = open_merge_device("cpu", {}).merge;
  const auto merge = [&] {
    BufferPool pool;
    return run_merge(job, pool, serially, device);
  };
  const at::CallbackHandle noting = at::addGlobalCallback(at::RecordFunctionCallback(note));
  auto other = std::async(std::launch::async, merge);
  const MergeResult results[] = {merge(), other.get()};
  at::removeCallback(noting);
  EXPECT_EQ(computing.size(), 1U);
  const MergeResult wanted = run_merge(job);
  for (const MergeResult& found : results) EXPECT_TRUE(std::ranges::equal(found.next->theta->bytes(), wanted.next->theta->bytes()));
}

TEST_P(TensorMergerWith, RdaIsExactOrRefusedUnderACapture) {
  expect_the_hosts_bytes(round_of("rda", false));
  MergeJob job = round_of("rda");
  job.share = 0.7;
  const test::Doubles wanted = test::doubles(test::floats_of(*run_merge(job).next->theta));
  EXPECT_LT(test::distance(test::floats_of(*on_device(job).next->theta), wanted), 1e-6 * test::norm(wanted));
  SyncerOptions captured;
  captured.capture.folder = "capture";
  EXPECT_THROW(on_device(job, captured), std::runtime_error);
}

}  // namespace
}  // namespace diloco
