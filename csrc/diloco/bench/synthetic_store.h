// Parameters that nobody computes: what a learner sends is random numbers, what it adopts goes into its anchors.
#pragma once

#include <algorithm>
#include <cstdint>
#include <memory>
#include <string>
#include <vector>

#include "diloco/codec/codec.h"
#include "diloco/learner/parameter_store.h"

namespace diloco::bench {

// Numbers for all learners of a process: reading them costs what reading parameters would, and they exist once.
class NoiseTable {
 public:
  explicit NoiseTable(std::uint64_t numel) : values_(numel) {
    std::uint64_t state = 0x9e3779b97f4a7c15ULL;
    for (float& value : values_) {
      state = state * 6364136223846793005ULL + 1442695040888963407ULL;
      value = (static_cast<float>(state >> 40) / static_cast<float>(1 << 24) - 0.5f) * 2e-3f;  // within 1e-3
    }
  }
  // `numel` values, at most half as many as there are; which ones depends on `turn`.
  const float* some(std::uint64_t turn, std::uint64_t numel) const {
    constexpr std::uint64_t kStride = 4096 * 61;
    return values_.data() + turn * kStride % (values_.size() - numel + 1);
  }

 private:
  std::vector<float> values_;
};

class SyntheticStore : public ParameterStore {
 public:
  // `tensors` matrices of `numel` elements each. `noise` holds at least twice as many.
  SyntheticStore(std::uint32_t tensors, std::uint64_t numel, std::shared_ptr<const NoiseTable> noise, std::uint64_t seed)
      : noise_(std::move(noise)), turn_(seed) {
    for (std::uint32_t i = 0; i < tensors; ++i) {
      TensorSpec spec;
      spec.name = "layer." + std::to_string(i) + ".weight";
      spec.shape = {1, static_cast<std::int64_t>(numel)};
      layout_.tensors.push_back(std::move(spec));
    }
  }

  const Layout& layout() const override { return layout_; }
  void read(const TensorRows& slice, float* out) override { std::fill_n(out, numel(slice), 0.0f); }
  float* dense(std::uint32_t) override { return nullptr; }  // there are no values
  bool diff(const TensorRows& slice, const float*, Codec codec, const Loss&, std::byte* out) override {
    encode(codec, noise_->some(turn_++, numel(slice)), numel(slice), out);
    return true;
  }
  void adopt(const TensorRows& slice, const NewValues& values, float* anchor) override { std::copy_n(values.next, numel(slice), anchor); }

 private:
  Layout layout_;
  const std::shared_ptr<const NoiseTable> noise_;
  std::uint64_t turn_;
};

}  // namespace diloco::bench
