// The bodies of the CUDA kernels on as many real threads as a block has, with a barrier where the device has one. Under
// ThreadSanitizer this finds races inside a parallel(). Everywhere it gives the bits of the serial run.
#include <gtest/gtest.h>

#include <barrier>
#include <cstring>
#include <functional>
#include <memory>
#include <random>
#include <thread>
#include <vector>

#include "diloco/kernels/cuda/passes.h"
#include "kernels/any_launcher.h"
#include "kernels/host_launcher.h"

namespace diloco::kernels::cuda {
namespace {

class ThreadLauncher final : public test::AnyLauncher<ThreadLauncher> {
 public:
  template <class Body>
  void launch(const Body& body) {
    const auto shared = std::make_unique<typename Body::Shared>();
    std::barrier barrier(kThreads);
    std::vector<std::jthread> threads;
    threads.reserve(kThreads);
    for (unsigned thread = 0; thread < kThreads; ++thread) {
      threads.emplace_back([&, thread] {
        for (Block block{0, thread, barrier}; block.index < body.blocks(); ++block.index) {
          body(block, *shared);
          barrier.arrive_and_wait();  // on a device the next block has shared memory of its own
        }
      });
    }
  }

 private:
  struct Block {
    std::uint64_t index;
    unsigned thread;
    std::barrier<>& barrier;

    template <class F>
    void parallel(const F& f) {
      f(thread);
      barrier.arrive_and_wait();
    }
  };
};

constexpr std::uint64_t kCount = kBlock + 333, kRoom = kCount + 16;  // a whole block and a tail

// Random arrays, which the passes read and write.
struct Memory {
  std::vector<float> values = std::vector<float>(6 * kRoom);

  Memory() {
    std::mt19937 random(7);
    for (float& value : values) value = std::normal_distribution<float>()(random);
  }
  float* array(std::size_t i) { return values.data() + i * kRoom; }
  std::byte* bytes(std::size_t i) { return reinterpret_cast<std::byte*>(array(i)); }
};

void expect_the_serial_bits(const std::function<void(Launcher&, Memory&)>& passes) {
  Memory serial, threaded;
  test::HostLauncher one_by_one;
  ThreadLauncher at_once;
  passes(one_by_one, serial);
  passes(at_once, threaded);
  const auto bits = [](const Memory& memory) { return std::as_bytes(std::span(memory.values)); };
  EXPECT_TRUE(std::ranges::equal(bits(serial), bits(threaded)));
  const Memory untouched;
  EXPECT_FALSE(std::ranges::equal(bits(serial), bits(untouched)));
}

TEST(CudaThreads, DifferenceConversionAdoptionAndOuterStep) {
  expect_the_serial_bits([](Launcher& launcher, Memory& m) {
    const DiffRow difference{kCount, m.array(0) + 1, in_f32(m.array(1)), {m.bytes(2), true}};
    fragment_diff(launcher, {&difference, 1});
    const ConvertRow conversion{kCount, {m.bytes(2), true}, out_f32(m.array(3))};
    convert(launcher, {&conversion, 1});
    const AdoptRow adoption{kCount, m.array(0), out_f32(m.array(1)), in_f32(m.array(4)), in_f32(m.array(3))};
    fragment_adopt(launcher, {&adoption, 1}, Adopt::kRebase, 0.0f, nullptr);
    OuterStep step;
    step.factors.rule = OuterRule::kNesterov;
    step.gradient = m.array(3);
    step.theta = m.array(4);
    step.first = m.array(5);
    step.numel = kCount;
    outer_step(launcher, step);
  });
}

TEST(CudaThreads, Quantisers) {
  for (const Quantiser kind : {Quantiser::kInt8, Quantiser::kInt4}) {
    expect_the_serial_bits([kind](Launcher& launcher, Memory& m) {
      const QuantiseRow there{kCount, m.array(0), in_f32(m.array(1)), m.array(2), m.array(2), m.bytes(3), kind};
      quantise(launcher, {&there, 1});
      const DequantiseRow back{kCount, m.bytes(3), m.array(4), kind};
      dequantise(launcher, {&back, 1});
      const EncodedIn change{{m.bytes(3)}, true, kind, 3, kCount};
      const AdoptEncodedRow adopted{kCount - 3, m.array(0), m.array(1), change, {in_f32(m.array(4))}};
      adopt_encoded(launcher, {&adopted, 1}, {Adopt::kRebase, 0.0f, true, false});
    });
  }
}

TEST(CudaThreads, MergesAndNorms) {
  const std::vector<MergeRow> rows{{kCount, 0, 0, false, true}};
  for (const MergeKind kind : {MergeKind::kMean, MergeKind::kRda, MergeKind::kGram}) {
    expect_the_serial_bits([&](Launcher& launcher, Memory& m) {
      const std::vector<const std::byte*> payloads{m.bytes(0), m.bytes(1), m.bytes(2)};
      const std::vector<double> weights{1.0, 3.0, 2.0};
      const Merge merge{kind, rows, payloads, weights.data(), m.array(3)};
      std::vector<double> workspace(merge_workspace_bytes(merge) / sizeof(double) + 2);
      run_merge(launcher, merge, workspace.data());
      double norm = 0.0;
      tensor_norms(launcher, rows, m.bytes(3), workspace.data(), &norm);
      std::memcpy(m.array(4), &norm, sizeof norm);
    });
  }
}

}  // namespace
}  // namespace diloco::kernels::cuda
