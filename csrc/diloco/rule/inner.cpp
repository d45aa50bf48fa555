#include "diloco/rule/inner.h"

#include <algorithm>
#include <cmath>

namespace diloco::rule {

// The elements of an orthogonal matrix shrink with its longer side.
double stride(double rate, bool normalises, std::int64_t orthogonal_side) {
  if (!(rate > 0.0 && rate < 1.0)) return 0.0;
  if (normalises) return rate;
  return orthogonal_side > 0 ? rate / std::sqrt(static_cast<double>(orthogonal_side)) : 0.0;
}

double group_rate(double rate, double room, double excess) {
  if (excess <= 1.0) return rate;
  return std::min(rate, std::max(1.0, std::floor(10.0 * std::max(room, rate) / excess) / 10.0));
}

}  // namespace diloco::rule
