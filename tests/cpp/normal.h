// Normally distributed floats, by Marsaglia's polar method. Under clang, std::normal_distribution takes two long double logarithms
// for every uniform number, which is most of the time of a test with large arrays.
#pragma once

#include <cmath>

namespace diloco::test {

class Normal {
 public:
  template <typename Engine>
  float operator()(Engine& engine) {
    has_spare_ = !has_spare_;
    if (!has_spare_) return spare_;
    constexpr float kScale = 2.0f / static_cast<float>(Engine::max());
    for (;;) {
      const float x = static_cast<float>(engine()) * kScale - 1.0f;
      const float y = static_cast<float>(engine()) * kScale - 1.0f;
      const float square = x * x + y * y;
      if (square > 1.0f || square == 0.0f) continue;
      const float stretch = std::sqrt(-2.0f * std::log(square) / square);
      spare_ = x * stretch;
      return y * stretch;
    }
  }

 private:
  float spare_ = 0.0f;
  bool has_spare_ = false;
};

}  // namespace diloco::test
