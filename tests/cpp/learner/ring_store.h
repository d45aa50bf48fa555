// A parameter store whose tensors, but for the last, are on a device that does everything at once. Without slabs none is.
#pragma once

#include <algorithm>
#include <atomic>
#include <stdexcept>
#include <string>
#include <vector>

#include "diloco/learner/kernel_passes.h"
#include "kernels/host_launcher.h"
#include "learner/array_store.h"

namespace diloco::testing {

class RingStore final : public ArrayStore, DeviceSlabs {
 public:
  RingStore(const std::vector<NamedShape>& shapes, std::size_t slabs, bool with_kernels = true)
      : ArrayStore(shapes),
        with_kernels_(with_kernels),
        there_(slabs == 0 ? 0 : slabs + KernelPasses::kScratchSlabs, std::vector<float>(elements())),
        here_(there_) {}

  DeviceSlabs* slabs() override { return there_.empty() ? nullptr : this; }
  bool on_device(std::uint32_t tensor) override { return !there_.empty() && tensor + 1 < values.size(); }
  float* dense(std::uint32_t tensor) override { return on_device(tensor) ? nullptr : ArrayStore::dense(tensor); }

  bool lost = false;
  std::atomic<std::size_t> gathered = 0, downloaded = 0, corrected = 0;
  test::HostLauncher launcher;

 private:
  std::string device_name() const override { return "arrays"; }
  std::size_t count() const override { return there_.size(); }
  std::uint64_t elements() const override { return 2 * kernels::kBlock; }
  float* host(std::size_t slab) override { return here_[slab].data(); }
  void gather(std::size_t slab, std::span<const Stretch> stretches) override {
    ++gathered;
    for (const Stretch& one : stretches) std::copy_n(&values[one.tensor][one.first], one.count, &there_[slab][one.offset]);
  }
  void apply(std::size_t slab, std::span<const Stretch> stretches, float keep) override {
    corrected += keep != 0.0f;
    for (const Stretch& one : stretches) {
      for (std::uint64_t i = 0; i < one.count; ++i) {
        float& value = values[one.tensor][one.first + i];
        value = there_[slab][one.offset + i] + (keep == 0.0f ? 0.0f : keep * value);
      }
      float* const written = &values[one.tensor][one.first];
      kernels::round_to(precision(one.tensor), written, one.count, written);
    }
  }
  void download(std::size_t slab, std::uint64_t count) override {
    if (lost) throw std::runtime_error("the device is lost");
    ++downloaded;
    std::copy_n(there_[slab].begin(), count, here_[slab].begin());
  }
  void upload(std::size_t slab, std::uint64_t count) override { std::copy_n(here_[slab].begin(), count, there_[slab].begin()); }
  void await_use(std::size_t) override {}
  void await_transfer(std::size_t) override {}
  void bind_thread() override {}
  float* device(std::size_t slab) override { return there_[slab].data(); }
  void launch(std::size_t, const std::function<void(kernels::cuda::Launcher&)>& kernels) override {
    if (!with_kernels_) throw std::runtime_error("there are no kernels");
    kernels(launcher);
  }
  void upload_from(std::span<const float> from, std::size_t slab, std::uint64_t offset) override {
    std::ranges::copy(from, &there_[slab][offset]);
  }
  std::shared_ptr<void> pin(std::span<std::byte>) override { return nullptr; }

  const bool with_kernels_;
  std::vector<std::vector<float>> there_, here_;
};

}  // namespace diloco::testing
