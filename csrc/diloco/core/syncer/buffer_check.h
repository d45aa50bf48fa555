// Finds outsized values in buffers. These travel as values and not as steps, so no norm covers them. It owns the BufferNotes, and calls
// no component.
#pragma once

#include <optional>
#include <span>
#include <string>

#include "diloco/core/syncer/component.h"

namespace diloco::syncer_core {

class BufferCheck : Component {
 public:
  explicit BufferCheck(const Component& base) : Component(base) {}

  // Why the contribution must be refused, or "". `peaks` are those of its ScreenResult, and its fragment must have weights.
  std::string review(const Contribution& contribution, std::span<const float> peaks);

 private:
  std::optional<float> peak_of_others(const Session* own, std::uint32_t tensor) const;
};

}  // namespace diloco::syncer_core
