#include "diloco/outer/outer.h"

#include <algorithm>
#include <cmath>

#include "diloco/kernels/clones.h"
#include "diloco/outer/outer_factors.h"

namespace diloco {
namespace {

using kernels::OuterFactors;
using kernels::OuterRule;
using kernels::outer_update;

DILOCO_CLONES
void sgd_step(const OuterFactors& factors, const float* gradient, const float* theta_in, float* theta_out, std::uint64_t n) {
  const OuterFactors f = factors;
  for (std::uint64_t i = 0; i < n; ++i) theta_out[i] = outer_update<OuterRule::kSgd>(f, gradient[i], {theta_in[i], 0.0f, 0.0f}).theta;
}

DILOCO_CLONES
void nesterov_step(const OuterFactors& factors, const float* gradient, const float* theta_in, const float* state_in,
                   float* theta_out, float* state_out, std::uint64_t n) {
  const OuterFactors f = factors;
  for (std::uint64_t i = 0; i < n; ++i) {
    const auto next = outer_update<OuterRule::kNesterov>(f, gradient[i], {theta_in[i], state_in[i], 0.0f});
    theta_out[i] = next.theta;
    state_out[i] = next.first;
  }
}

template <OuterRule kRule>
DILOCO_INLINE void two_arrays(const OuterFactors& factors, const float* gradient, const float* theta_in,
                              OuterState<const float> in, float* theta_out, OuterState<float> out, std::uint64_t n) {
  const OuterFactors f = factors;
  const float *first_in = in.first(), *second_in = in.second();
  float *first_out = out.first(), *second_out = out.second();
  for (std::uint64_t i = 0; i < n; ++i) {
    const auto next = outer_update<kRule>(f, gradient[i], {theta_in[i], first_in[i], second_in[i]});
    theta_out[i] = next.theta;
    first_out[i] = next.first;
    second_out[i] = next.second;
  }
}

DILOCO_CLONES
void adam_step(const OuterFactors& f, const float* gradient, const float* theta_in, OuterState<const float> in, float* theta_out,
               OuterState<float> out, std::uint64_t n) {
  two_arrays<OuterRule::kAdam>(f, gradient, theta_in, in, theta_out, out, n);
}

// Between two updates of the momentum.
DILOCO_CLONES
void delayed_step(const OuterFactors& f, const float* gradient, const float* theta_in, OuterState<const float> in, float* theta_out,
                  OuterState<float> out, std::uint64_t n) {
  two_arrays<OuterRule::kDelayed>(f, gradient, theta_in, in, theta_out, out, n);
}

DILOCO_CLONES
void delayed_update(const OuterFactors& f, const float* gradient, const float* theta_in, OuterState<const float> in,
                    float* theta_out, OuterState<float> out, std::uint64_t n) {
  two_arrays<OuterRule::kDelayedUpdate>(f, gradient, theta_in, in, theta_out, out, n);
}

}  // namespace

OuterOptions outer_options(const Settings& s) {
  return {s.outer_optimizer,
          static_cast<float>(s.outer_lr),
          static_cast<float>(s.outer_momentum),
          static_cast<float>(s.outer_beta2),
          static_cast<float>(s.outer_epsilon),
          s.outer_delay,
          static_cast<float>(s.outer_delay_c)};
}

std::uint64_t outer_state_floats(const OuterOptions& options) {
  switch (options.kind) {
    case OuterKind::kSgd: return 0;
    case OuterKind::kNesterov: return 1;
    case OuterKind::kAdam:
    case OuterKind::kDelayedNesterov: break;
  }
  return 2;
}

kernels::OuterFactors outer_factors(const OuterOptions& o, std::uint64_t step) {
  OuterFactors f;
  f.lr = o.lr;
  f.mu = o.momentum;
  switch (o.kind) {
    case OuterKind::kSgd: return f;
    case OuterKind::kNesterov: f.rule = OuterRule::kNesterov; return f;
    case OuterKind::kAdam: {
      const auto t = static_cast<double>(step + 1);
      f.rule = OuterRule::kAdam;
      f.lr = static_cast<float>(o.lr / (1.0 - std::pow(o.momentum, t)));
      f.beta2 = o.beta2;
      f.root_correction = static_cast<float>(std::sqrt(1.0 - std::pow(o.beta2, t)));
      f.epsilon = o.epsilon;
      return f;
    }
    case OuterKind::kDelayedNesterov: break;
  }
  const auto every = static_cast<float>(o.delay);
  f.share = 1.0f / every;
  const bool update = (step + 1) % o.delay == 0;
  f.rule = update ? OuterRule::kDelayedUpdate : OuterRule::kDelayed;
  f.of_momentum = update ? (1.0f - o.delay_c * every + o.delay_c) * o.momentum : o.delay_c * o.momentum;
  return f;
}

void outer_step(const OuterOptions& options, std::uint64_t step, const float* gradient, const float* theta_in,
                OuterState<const float> state_in, float* theta_out, OuterState<float> state_out, std::uint64_t n) {
  const OuterFactors f = outer_factors(options, step);
  switch (f.rule) {
    case OuterRule::kSgd: return sgd_step(f, gradient, theta_in, theta_out, n);
    case OuterRule::kNesterov: return nesterov_step(f, gradient, theta_in, state_in.first(), theta_out, state_out.first(), n);
    case OuterRule::kAdam: return adam_step(f, gradient, theta_in, state_in, theta_out, state_out, n);
    case OuterRule::kDelayed: return delayed_step(f, gradient, theta_in, state_in, theta_out, state_out, n);
    case OuterRule::kDelayedUpdate: return delayed_update(f, gradient, theta_in, state_in, theta_out, state_out, n);
  }
}

void fade_outer_state(const OuterOptions& options, std::uint64_t step, std::uint64_t missed, float* state, std::uint64_t n) {
  const bool delayed = options.kind == OuterKind::kDelayedNesterov;
  const std::uint64_t updates = delayed ? (step % options.delay + missed) / options.delay : missed;
  if (options.kind == OuterKind::kSgd || updates == 0) return;
  const float left = std::pow(options.momentum, static_cast<float>(updates));
  for (std::uint64_t i = 0; i < n; ++i) state[i] *= left;
  if (delayed) std::fill_n(state + n, n, 0.0f);
}

}  // namespace diloco
