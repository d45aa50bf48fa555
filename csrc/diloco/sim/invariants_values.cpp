// finite, and with check_values: merge_value, displacement, adoption. The numbers once more, in double precision and by
// the formulas of docs/reference/rounds.md.
#include <algorithm>
#include <bit>
#include <cmath>
#include <cstring>
#include <limits>
#include <numeric>

#include <fmt/format.h>

#include "diloco/codec/codec.h"
#include "diloco/kernels/element.h"
#include "diloco/kernels/precision.h"
#include "diloco/rule/scope.h"
#include "diloco/sim/invariants_impl.h"

namespace diloco::sim {

namespace {

constexpr float kHuge = 1e30f;
constexpr double kF32 = 0x1.0p-22;   // a few roundings of f32, relative
constexpr double kBf16 = 0x1.0p-7;   // one rounding of bf16, relative

double element(const Segment& segment, const std::byte* payload, std::uint64_t i) {
  if (!by_element(segment.codec)) {  // alone; of many see elements()
    const std::uint64_t begin = i / kernels::kBlock * kernels::kBlock, count = std::min(kernels::kBlock, segment.numel - begin);
    std::vector<float> values(count);
    decode(segment.codec, payload + segment.byte_offset + codec_bytes(segment.codec, begin), count, values.data());
    return values[i - begin];
  }
  std::uint32_t bits = 0;
  if (segment.codec == Codec::kBf16) {
    std::uint16_t half = 0;
    std::memcpy(&half, payload + segment.byte_offset + 2 * i, sizeof half);
    bits = static_cast<std::uint32_t>(half) << 16;
  } else {
    std::memcpy(&bits, payload + segment.byte_offset + 4 * i, sizeof bits);
  }
  return std::bit_cast<float>(bits);
}

std::vector<double> elements(const Segment& segment, const std::byte* payload) {
  std::vector<double> values(segment.numel);
  if (by_element(segment.codec)) {
    for (std::uint64_t i = 0; i < segment.numel; ++i) values[i] = element(segment, payload, i);
    return values;
  }
  std::vector<float> decoded(segment.numel);
  decode(segment.codec, payload + segment.byte_offset, segment.numel, decoded.data());
  return {decoded.begin(), decoded.end()};
}

// A member's displacement on one tensor; against the present weights if it started from earlier ones.
std::vector<double> displacement(const MergeJob& job, const MergeMember& member, std::size_t s) {
  const Segment& segment = job.layout_of(member).segments[s];
  std::vector<double> values = elements(segment, member.payload->data());
  for (std::uint64_t i = 0; i < segment.numel && member.base_image; ++i) {
    values[i] += static_cast<double>(job.previous->theta->f32()[segment.element_offset + i]) -
                 element(job.out.segments[s], member.base_image->data(), i);
  }
  return values;
}

kernels::Precision precision_in(const Layout& layout, const Segment& segment) {
  return precision_of(layout.tensors.at(segment.tensor).dtype);
}

// An element of the anchor, as its parameter would hold it.
float held_anchor(const Layout& layout, const Tensors& anchor, const Segment& segment, std::uint64_t i) {
  return kernels::held_as(precision_in(layout, segment), anchor[segment.tensor][segment.first + i]);
}

double length(const std::vector<double>& values) {
  double squared = 0.0;
  for (const double value : values) squared += value * value;
  return std::sqrt(squared);
}

bool averaged_by_name(const std::string& name) {  // the default of merge_overrides
  for (const char* part : {"embed", "wte", "wpe", "lm_head"}) {
    if (name.find(part) != std::string::npos) return true;
  }
  return false;
}

// The merged displacement of one tensor, and the sum of the members' sizes: what errors are relative to.
struct Merged {
  std::vector<double> delta;
  double size = 0.0;
  bool certain = true;  // false: directions so close to cancelling that either rule may have been taken
};

Merged merge_tensor(const MergeJob& job, std::size_t s_index, bool rda, const std::vector<double>& weights) {
  const Segment& segment = job.in.segments[s_index];
  Merged out;
  out.delta.assign(segment.numel, 0.0);
  std::vector<double> mean(segment.numel, 0.0), direction(segment.numel, 0.0);
  double radius = 0.0, directed = 0.0;
  int members = 0;
  for (std::size_t m = 0; m < job.members.size(); ++m) {
    const std::vector<double> values = displacement(job, job.members[m], s_index);
    const double norm = length(values);
    out.size += weights[m] * norm;
    // Rounding of the weights it started from and of the present ones.
    for (std::uint64_t i = 0; job.members[m].base_image && i < segment.numel; ++i) {
      out.size += weights[m] * std::abs(static_cast<double>(job.previous->theta->f32()[segment.element_offset + i]));
    }
    if (weights[m] <= 0.0) continue;
    for (std::uint64_t i = 0; i < segment.numel; ++i) {
      const double value = values[i];
      mean[i] += weights[m] * value;
      if (norm > 0.0) direction[i] += weights[m] * value / norm;
    }
    if (norm == 0.0) continue;
    ++members;
    radius += weights[m] * norm;
    directed += weights[m];
  }
  const double s = length(direction);
  if (!rda || members < 2 || s < 1e-6 * directed) {
    out.delta = mean;
    out.certain = !rda || members < 2 || s < 0.5e-6 * directed;
    return out;
  }
  out.certain = s > 1e-3 * directed;
  for (std::uint64_t i = 0; i < segment.numel; ++i) out.delta[i] = radius * direction[i] / s;
  out.size *= directed / s;
  return out;
}

// What the outer optimizer makes of a merged displacement: the step to subtract, lr apart, and its next state. `size`:
// what errors are relative to.
struct Stepped {
  double step = 0.0, size = 0.0, state_size = 0.0;
  std::vector<double> state;
};

Stepped outer_step(const Settings& settings, const MergeJob& job, std::uint64_t at, double g, double size) {
  const auto state = [&](std::size_t k) { return static_cast<double>(job.previous->outer_state->f32()[k * job.in.numel + at]); };
  const double mu = rule::is_fitted(settings, "outer_momentum") ? job.outer.momentum : settings.outer_momentum;
  const double t = static_cast<double>(job.previous->outer_steps) + 1.0;
  switch (settings.outer_optimizer) {
    case OuterKind::kSgd: return {g, size, 0.0, {}};
    case OuterKind::kNesterov: {
      const double momentum = mu * state(0) + g;
      const double most = size + std::abs(mu * state(0));
      return {g + mu * momentum, 2.0 * most, most, {momentum}};
    }
    case OuterKind::kAdam: {
      const double beta2 = settings.outer_beta2;
      const double first = mu * state(0) + (1.0 - mu) * g, second = beta2 * state(1) + (1.0 - beta2) * g * g;
      const double divisor = std::sqrt(second / (1.0 - std::pow(beta2, t))) + settings.outer_epsilon;
      const double most = size + std::abs(state(0));
      // The root of a small second moment multiplies its error; epsilon bounds that.
      return {first / (1.0 - std::pow(mu, t)) / divisor,
              most / (1.0 - std::pow(mu, t)) / settings.outer_epsilon * (1.0 + most / settings.outer_epsilon),
              most + size * size + std::abs(state(1)), {first, second}};
    }
    case OuterKind::kDelayedNesterov: {
      const double n = settings.outer_delay, c = settings.outer_delay_c;
      const double most = size + std::abs(state(0)) + std::abs(state(1));
      if (std::fmod(t, n) != 0.0) return {c * mu * state(0) + g / n, most, most, {state(0), state(1) + g}};
      const double momentum = mu * state(0) + (state(1) + g) / n;
      return {(1.0 - c * n + c) * mu * momentum + g / n, 2.0 * most, most, {momentum, 0.0}};
    }
  }
  return {};
}

}  // namespace

void ShardInvariants::Impl::check_merge(const MergeJob& job, const MergeResult& result, FragmentId p) {
  for (const auto& member : job.members) {
    for (std::size_t s = 0; s < job.in.segments.size(); ++s) {
      if (!std::isfinite(length(displacement(job, member, s)))) {
        fail("finite", fmt::format("a contribution of {} to fragment {} that is not finite is merged", member.learner, p));
      }
    }
  }
  if (!result.ok) return;
  const float* theta = result.next->theta->f32();
  for (std::uint64_t i = 0; i < job.in.numel; ++i) {
    if (!std::isfinite(theta[i])) return fail("finite", fmt::format("the weights of fragment {} are not finite", p));
    run.huge_values = run.huge_values || std::abs(theta[i]) > kHuge;  // an outer optimizer that overshoots gets there, too
  }
  if (!options.check_values) return;
  if (job.shadow) check_shadow(job, result, p);
  const std::vector<double>& weights = fragments[p].closing->weights;
  const double total = std::accumulate(weights.begin(), weights.end(), 0.0);
  const double lr = rule::is_fitted(settings, "outer_lr") ? job.outer.lr : settings.outer_lr;
  if (total == 0.0 || weights.size() != job.members.size()) return;
  for (std::size_t s = 0; s < job.in.segments.size(); ++s) {
    const Segment& segment = job.in.segments[s];
    const TensorSpec& tensor = options.layout.tensors.at(segment.tensor);
    if (tensor.buffer) {
      check_buffer(job, result, s, weights);
      continue;
    }
    const MergeKind kind = tensor.shape.size() >= 2 && !averaged_by_name(tensor.name) ? settings.merge : MergeKind::kMean;
    if (kind == MergeKind::kIso) continue;  // its iterations amplify roundings; tests/cpp/merge/iso_test.cpp has its reference
    const Merged merged = merge_tensor(job, s, kind == MergeKind::kRda, weights);
    if (!merged.certain) continue;
    for (std::uint64_t i = 0; i < segment.numel; ++i) {
      const std::uint64_t at = segment.element_offset + i;
      const double before = job.previous->theta->f32()[at], after = theta[at];
      const Stepped stepped = outer_step(settings, job, at, job.share * merged.delta[i], merged.size);
      const double retracted = job.retraction != 0.0f ? job.retraction * job.previous->outer_state->f32()[at] : 0.0;
      const double expected = before - lr * stepped.step + retracted;
      const double allowed = 16 * kF32 * (std::abs(before) + std::abs(retracted) + lr * 2.0 * stepped.size);
      if (std::abs(expected - after) > allowed) {
        return fail("merge_value", fmt::format("fragment {}: element {} becomes {}, it should become {}", p, at, after, expected));
      }
      for (std::size_t k = 0; k < stepped.state.size(); ++k) {
        const double state = result.next->outer_state->f32()[k * job.in.numel + at];
        if (std::abs(state - stepped.state[k]) > 64 * kF32 * stepped.state_size) {
          return fail("merge_value", fmt::format("fragment {}: the outer state of element {} is {}, it should be {}", p, at, state,
                                                 stepped.state[k]));
        }
      }
      if (job.shadow) continue;
      const double image = element(job.out.segments[s], result.image.bytes->data(), i);
      const double rounding = job.out.segments[s].codec == Codec::kBf16 ? kBf16 : 0.0;
      if (std::abs(image - after) > rounding * std::abs(after) + 1e-37) {
        return fail("merge_value", fmt::format("fragment {}: element {} is published as {}, it is {}", p, at, image, after));
      }
    }
  }
}

// A change takes the shadow to the next one to the bit, and no further from the weights than it was.
void ShardInvariants::Impl::check_shadow(const MergeJob& job, const MergeResult& result, FragmentId p) {
  constexpr double kRounding = 1.001;
  std::vector<float> change;
  for (std::size_t s = 0; s < job.change.segments.size(); ++s) {
    const Segment& in = job.change.segments[s];
    const Segment& out = job.out.segments[s];
    change.resize(in.numel);
    decode(in.codec, result.change.bytes->data() + in.byte_offset, in.numel, change.data());
    double before = 0.0, after = 0.0, size = 0.0;
    for (std::uint64_t i = 0; i < in.numel; ++i) {
      const auto value = [&](const ConstBufferPtr& image) { return element(out, image->data(), i); };
      const float sum = static_cast<float>(value(job.shadow)) + change[i];
      if ((job.half && in.halved ? kernels::bf16_value(kernels::bf16_bits(sum)) : sum) != static_cast<float>(value(result.image.bytes))) {
        return fail("merge_value", fmt::format("fragment {}: the shadow {} becomes {}, the change is {}", p, value(job.shadow),
                                               value(result.image.bytes), change[i]));
      }
      double theta = result.next->theta->f32()[in.element_offset + i];
      if (!in.buffer) theta += job.lookahead * (theta - job.previous->theta->f32()[in.element_offset + i]);
      before += (theta - value(job.shadow)) * (theta - value(job.shadow));
      after += (theta - sum) * (theta - sum);
      size += theta * theta + value(job.shadow) * value(job.shadow);
    }
    if (std::sqrt(after) > kRounding * std::sqrt(before) + kF32 * std::sqrt(size)) {
      fail("merge_value", fmt::format("fragment {}: the shadow is {} from the weights after a change, {} before it", p,
                                      std::sqrt(after), std::sqrt(before)));
    }
  }
}

void Invariants::staged(std::size_t learner, const Stage& stage, const PayloadLayout& layout, const Tensors& anchor,
                        const Tensors& local) {
  RunBooks& at = *run_;
  LifeBooks& life = *at.current[learner];
  Share& share = at.share(life, stage.fragment);
  const std::uint64_t made = life.tokens.back();
  // Staged again at the same boundary (lockstep): the last one counts.
  auto slot = std::find_if(share.staged.begin(), share.staged.end(), [&](const Copy& copy) { return copy.to == made; });
  if (slot == share.staged.end()) slot = share.staged.begin() + static_cast<std::ptrdiff_t>(share.next_staged++ % share.staged.size());
  *slot = {0, made, 0, life.clock, share.adopted, checksum(stage.out->bytes->bytes()), 0.0};
  if (!at.options.check_values) return;
  if (stage.left) at.check_feedback(life, share, stage, layout, anchor, local);
  for (const Segment& segment : layout.segments) {
    double largest = 0.0;  // in a block an element may be off by as much
    for (std::uint64_t i = 0; i < segment.numel && !by_element(segment.codec); ++i) {
      const double residual = stage.residual ? stage.residual->f32()[segment.element_offset + i] : 0.0;
      const double size = std::abs(held_anchor(at.options.layout, anchor, segment, i) - local[segment.tensor][segment.first + i] + residual);
      largest = std::isnan(size) ? std::numeric_limits<double>::infinity() : std::max(largest, size);
    }
    for (std::uint64_t i = 0; i < segment.numel; ++i) {
      const double residual = stage.residual ? stage.residual->f32()[segment.element_offset + i] : 0.0;
      const double from = segment.buffer ? 0.0 : held_anchor(at.options.layout, anchor, segment, i);
      const double to = local[segment.tensor][segment.first + i], u = from - to + residual;
      const double staged = element(segment, stage.out->bytes->data(), i);
      const double allowed = (segment.codec == Codec::kBf16 ? kBf16 : kF32) * std::abs(u) + 1.01 * largest +
                             kF32 * (std::abs(from) + std::abs(to) + std::abs(residual));
      if (std::isfinite(u) && std::max(std::abs(u), largest) < 1e37 && !(std::abs(staged - u) <= allowed)) {
        return at.fail("displacement", fmt::format("{} stages {} for an element of fragment {} that went from {} to {}",
                                                   life.id, staged, stage.fragment, from, to));
      }
    }
  }
}

// What a copy leaves out is what it does not say of the displacement and the residual; the residual is what the last copy left
// out that was merged, and no other.
void RunBooks::check_feedback(const LifeBooks& life, Share& share, const Stage& stage, const PayloadLayout& layout,
                              const Tensors& anchor, const Tensors& local) {
  std::vector<float> left(stage.left->f32(), stage.left->f32() + layout.numel);
  std::vector<float> residual(layout.numel, 0.0f), expected(layout.numel, 0.0f), decoded(layout.numel);
  if (stage.residual) residual.assign(stage.residual->f32(), stage.residual->f32() + layout.numel);
  if (share.residual && !share.residual->empty()) expected = *share.residual;
  decode_payload(layout, stage.out->bytes->data(), decoded.data());
  for (const Segment& segment : layout.segments) {
    for (std::uint64_t i = 0; i < segment.numel; ++i) {
      const std::uint64_t k = segment.element_offset + i;
      if (share.residual && residual[k] != expected[k]) {
        return fail("feedback", fmt::format("{} begins a copy of fragment {} with the residual {}, it should be {}", life.id,
                                            stage.fragment, residual[k], expected[k]));
      }
      const float rest =
          ((held_anchor(options.layout, anchor, segment, i) - local[segment.tensor][segment.first + i]) + residual[k]) - decoded[k];
      if (std::isfinite(rest) && segment.codec != Codec::kF32 && left[k] != rest) {
        return fail("feedback", fmt::format("{} stages fragment {} and says {} is left out, not {}", life.id, stage.fragment,
                                            left[k], rest));
      }
    }
  }
  share.left[life.tokens.back()] = std::move(left);
  while (share.left.size() > 64) share.left.erase(share.left.begin());
}

void Invariants::before_adoption(const PayloadLayout& layout, const Tensors& anchor, const Tensors& local) {
  RunBooks& at = *run_;
  if (!at.options.check_values) return;
  at.anchor_before.resize(anchor.size());
  at.local_before.resize(local.size());
  for (const Segment& segment : layout.segments) {
    at.anchor_before[segment.tensor] = anchor[segment.tensor];
    at.local_before[segment.tensor] = local[segment.tensor];
  }
}

void Invariants::check_adoption(const AdoptFragment& adopt, const PayloadLayout& image, const PayloadLayout& contribution,
                                const Tensors& anchor, const Tensors& local) {
  RunBooks& at = *run_;
  if (!at.options.check_values) return;
  std::vector<float> given;
  for (std::size_t s = 0; s < image.segments.size(); ++s) {
    const Segment& in = image.segments[s];
    const kernels::Precision precision = precision_in(at.options.layout, in);
    const bool wide = precision == kernels::Precision::kF32;
    given.assign(in.numel, 0.0f);
    if (adopt.image) decode(in.codec, adopt.image->data() + in.byte_offset, in.numel, given.data());
    for (std::uint64_t i = 0; i < in.numel; ++i) {
      const double anchor_before = at.anchor_before[in.tensor][in.first + i], local_before = at.local_before[in.tensor][in.first + i];
      double next = (adopt.image && !adopt.change ? 0.0 : anchor_before) + given[i];
      if (adopt.rounds() && in.halved) next = kernels::bf16_value(kernels::bf16_bits(static_cast<float>(anchor_before) + given[i]));
      const double sent = adopt.sent ? element(contribution.segments[s], adopt.sent->data(), i) : 0.0;
      const double base = wide ? next : kernels::held_as(precision, static_cast<float>(next));
      double expected = base, size = std::abs(next);
      if (adopt.formula == AdoptFormula::kBlend && !in.buffer) {
        const double alpha = at.settings.blend_alpha;
        expected = alpha * local_before + (1.0 - alpha) * base;
        size += std::abs(local_before);
      } else if (adopt.formula == AdoptFormula::kRebase && !in.buffer) {
        expected = base - ((held_anchor(at.options.layout, at.anchor_before, in, i) - local_before) - sent);
        size += std::abs(anchor_before) + std::abs(local_before) + std::abs(sent);
      }
      if (!std::isfinite(expected) || size > 1e37) continue;  // poisoned, and soon taken again
      const double rounding = wide || expected == base ? 0.0 : kernels::spacing(precision, static_cast<float>(expected));
      if (!(std::abs(static_cast<double>(anchor[in.tensor][in.first + i]) - next) <= kF32 * std::abs(next)) ||
          !(std::abs(static_cast<double>(local[in.tensor][in.first + i]) - expected) <= 8 * kF32 * size + rounding)) {
        return at.fail("adoption", fmt::format("fragment {}: an element becomes {} by adoption (anchor {}), it should be {} ({})",
                                               adopt.fragment, local[in.tensor][in.first + i], anchor[in.tensor][in.first + i], expected, next));
      }
    }
  }
}

}  // namespace diloco::sim
