// The formulas by which a learner takes new global weights. kernels/kernels.h has their arithmetic.
#pragma once

#include "diloco/base/settings.h"
#include "diloco/kernels/kernels.h"

namespace diloco {

enum class AdoptFormula : std::uint8_t { kOverwrite, kBlend, kRebase };

inline AdoptFormula formula_of(Adopt adopt) {
  return adopt == Adopt::kRebase ? AdoptFormula::kRebase : adopt == Adopt::kBlend ? AdoptFormula::kBlend : AdoptFormula::kOverwrite;
}

struct NewValues {
  AdoptFormula formula = AdoptFormula::kOverwrite;
  const float* next = nullptr;
  float alpha = 0.0f;           // of a blend
  const float* sent = nullptr;  // of a rebase; may be null
};

// local <- formula(next, local, anchor, sent), and anchor <- next.
inline void adopt_values(const NewValues& values, float* anchor, float* local, std::uint64_t n, kernels::Precision precision) {
  switch (values.formula) {
    case AdoptFormula::kOverwrite:
      return kernels::adopt_overwrite(values.next, anchor, local, n, precision);
    case AdoptFormula::kBlend:
      return kernels::adopt_blend(values.next, values.alpha, anchor, local, n, precision);
    case AdoptFormula::kRebase:
      return kernels::adopt_rebase(values.next, values.sent, anchor, local, n, precision);
  }
}

}  // namespace diloco
