// The body for a group that moves device tensors (NCCL). Everything is queued on the current stream; what depends on
// values (is it finite, does anybody have work) is decided on the device, so the host reads nothing back.
//
// What the host therefore does not learn: that a contribution was not finite. It weighs nothing, and the rank's weights
// of the fragment become the global ones again, but its inner optimizer state stays and nobody is told. And where the
// next weights would not be finite, the round is void: nothing is replaced, nobody's contribution is left out for another
// try. `outer_steps` counts such rounds too.
#include <ATen/core/grad_mode.h>
#include <ATen/ops/empty.h>
#include <ATen/ops/isfinite.h>
#include <ATen/ops/ones_like.h>
#include <ATen/ops/stack.h>
#include <ATen/ops/where.h>
#include <ATen/ops/zeros.h>
#include <c10/core/DeviceGuard.h>

#include <algorithm>
#include <cstring>
#include <optional>
#include <numeric>
#include <string>
#include <utility>

#include "diloco/base/errors.h"
#include "diloco/outer/outer.h"
#include "diloco/torch/buffer_rules.h"
#include "diloco/torch/collective/collective_numbers.h"
#include "diloco/torch/device/device_merge.h"
#include "diloco/torch/ops/operators.h"
#include "diloco/torch/ops/ops.h"

namespace diloco {
namespace {

// One tensor's part of a payload in f32 or bf16; a view.
at::Tensor part(const at::Tensor& bytes, const Segment& segment) {
  const auto size = static_cast<std::int64_t>(codec_bytes(segment.codec, segment.numel));
  return bytes.narrow(0, static_cast<std::int64_t>(segment.byte_offset), size)
      .view(segment.codec == Codec::kBf16 ? at::kBFloat16 : at::kFloat);
}

// All tensors of a payload: views of it, or if it holds other codecs of what it decodes to.
std::vector<at::Tensor> parts(const at::Tensor& payload, const PayloadLayout& layout, const SegmentLists& lists) {
  std::vector<at::Tensor> out;
  const auto& segments = layout.segments;
  if (std::all_of(segments.begin(), segments.end(), [](const Segment& segment) { return by_element(segment.codec); })) {
    for (const Segment& segment : segments) out.push_back(part(payload, segment));
    return out;
  }
  at::Tensor dense = at::empty({static_cast<std::int64_t>(layout.numel)}, payload.options().dtype(at::kFloat));
  operator_of<ops::fragment_decode>("fragment_decode").call(payload, dense, lists.byte_offsets, lists.numels, lists.codecs);
  return dense.split_with_sizes(lists.numels);
}

class DeviceNumbers final : public CollectiveNumbers {
 public:
  DeviceNumbers(const CollectivePlan& plan, std::vector<NamedParameter> parameters)
      : plan_(plan), device_(parameters.at(0).tensor.device()) {
    const at::NoGradGuard no_grad;
    check_operators(device_);
    for (auto& parameter : parameters) {
      if (parameter.tensor.device() != device_) {
        throw ConfigError("parameter '" + parameter.name + "' is on " + parameter.tensor.device().str() +
                          ", others are on " + device_.str() + "; expected all on one device");
      }
      anchors_.push_back(parameter.tensor.detach().to(at::kFloat).reshape({-1}).clone());
      parameters_.push_back(std::move(parameter.tensor));
    }
    const std::string outer = outer_settings(plan_.settings);
    for (const FragmentMessage& message : plan_.messages) {
      fragments_.push_back({DeviceMergePlan(message.contribution, message.image_layout, message.use_rda, message.iso, outer), {}, {}, {}});
    }
  }

  at::Tensor weights(FragmentId p) override {
    const Scope scope(device_);
    const PayloadLayout& layout = plan_.messages[p].anchor;
    at::Tensor bytes = zeros(layout.bytes);
    for (const Segment& segment : layout.segments) part(bytes, segment).copy_(anchor_of(segment));
    return bytes;
  }

  void begin(FragmentId p, const at::Tensor& weights) override {
    const Scope scope(device_);
    const PayloadLayout& layout = plan_.messages[p].anchor;
    const auto numel = static_cast<std::int64_t>(layout.numel);
    const std::int64_t arrays = outer_arrays();
    DeviceState& state = fragments_[p].state;
    state.theta = at::empty({numel}, options().dtype(at::kFloat));
    for (const Segment& segment : layout.segments) {
      state.theta.narrow(0, static_cast<std::int64_t>(segment.element_offset), static_cast<std::int64_t>(segment.numel))
          .copy_(part(weights, segment));
    }
    if (!at::isfinite(state.theta).all().item<bool>()) {  // once, at the start, the host may wait
      throw ConfigError("the weights of rank 0 are not finite; start from finite ones");
    }
    if (arrays > 0) state.outer = at::zeros({arrays * numel}, state.theta.options());
    adopt(p, AdoptFormula::kOverwrite, false);
  }

  std::vector<at::Tensor> stage(FragmentId p, const Work& work) override {
    const Scope scope(device_);
    Fragment& fragment = fragments_[p];
    const SegmentLists& lists = fragment.plan.in;
    const FragmentMessage& message = plan_.messages[p];
    const std::vector<at::Tensor>& rows = take_rows(p);
    at::Tensor out = rows[static_cast<std::size_t>(plan_.rank)];
    operator_of<ops::fragment_diff>("fragment_diff").call(parameters_of(p), anchors_of(p), out, lists.byte_offsets, lists.codecs);
    for (const Segment& buffer : fragment.plan.buffers) part(out, buffer).zero_().sub_(parameters_[buffer.tensor].reshape({-1}));
    fragment.finite = at::isfinite(operator_of<ops::fragment_norms>("fragment_norms")
                                       .call(out, lists.byte_offsets, lists.numels, lists.codecs)).all();
    const at::Tensor tail = out.narrow(0, static_cast<std::int64_t>(message.work), sizeof(Work));
    const at::Tensor counts = tail.view(at::kLong);
    counts.select(0, 0).fill_(static_cast<std::int64_t>(work.tokens));
    counts.select(0, 1).fill_(static_cast<std::int64_t>(work.steps));
    const at::Tensor reals = tail.view(at::kDouble);
    reals.select(0, 2).fill_(work.weight);
    reals.select(0, 3).fill_(work.lr);
    out.mul_(fragment.finite.to(at::kByte));  // bytes times 0 or 1: poison travels as nothing, with no weight
    return rows;
  }

  std::vector<at::Tensor> stage_again(FragmentId p, const at::Tensor& message) override {
    const Scope scope(device_);
    const std::vector<at::Tensor>& rows = take_rows(p);
    rows[static_cast<std::size_t>(plan_.rank)].copy_(message);
    return rows;
  }

  Merged merge(FragmentId p) override {
    const Scope scope(device_);
    Fragment& fragment = fragments_[p];
    std::vector<at::Tensor> raw;
    for (const at::Tensor& row : fragment.rows) {
      raw.push_back(row.narrow(0, static_cast<std::int64_t>(plan_.messages[p].work), sizeof(Work)).view(at::kDouble).select(0, 2));
    }
    at::Tensor weights = at::stack(raw);
    const at::Tensor any = weights.sum().gt(0.0);
    weights = at::where(any, weights, at::ones_like(weights));  // the operators divide by the sum

    DeviceState& state = fragment.state;
    const DeviceMerge merged = merge_on_device(fragment.plan, fragment.rows, weights, state);
    const at::Tensor good = merged.finite.logical_and(any);
    state.theta = at::where(good, merged.next.theta, state.theta);
    if (state.outer.defined()) state.outer = at::where(good, merged.next.outer, state.outer);
    ++state.outer_steps;
    ++fragment.n;
    return {};
  }

  void adopt(FragmentId p, AdoptFormula formula, bool keep_sent) override {
    const Scope scope(device_);
    Fragment& fragment = fragments_[p];
    const FragmentMessage& message = plan_.messages[p];
    at::Tensor image = at::empty({static_cast<std::int64_t>(message.image_layout.bytes)}, options());
    const SegmentLists& lists = fragment.plan.out;
    operator_of<ops::fragment_encode>("fragment_encode").call(fragment.state.theta, image, lists.byte_offsets, lists.numels, lists.codecs);
    std::vector<at::Tensor> sent;
    if (keep_sent && formula == AdoptFormula::kRebase) {
      sent = parts(fragment.rows.at(static_cast<std::size_t>(plan_.rank)), message.contribution, fragment.plan.in);
    }
    take(p, parts(image, message.image_layout, lists), sent.empty() ? std::nullopt : std::optional<at::TensorList>(sent), formula,
         fragment.finite);
    fragment.rows.clear();
  }

  void restore(FragmentId p) override {
    const Scope scope(device_);
    take(p, anchors_of(p), std::nullopt, AdoptFormula::kOverwrite, {});
  }

  Version version(FragmentId p) const override { return {kEpoch, fragments_[p].n}; }

  SavedNumbers save(FragmentId p) const override {
    const Scope scope(device_);
    const Fragment& fragment = fragments_[p];
    SavedNumbers saved{fragment.state.theta.cpu().clone(), {}, fragment.n, fragment.state.outer_steps};
    if (fragment.state.outer.defined()) saved.outer = fragment.state.outer.cpu().clone();
    return saved;
  }

  void load(FragmentId p, const SavedNumbers& saved) override {
    const Scope scope(device_);
    Fragment& fragment = fragments_[p];
    fragment.state.theta = saved.theta.to(device_).clone();
    if (outer_arrays() > 0) fragment.state.outer = saved.outer.to(device_).clone();
    fragment.state.outer_steps = saved.outer_steps;
    fragment.n = saved.n;
    fragment.finite = at::Tensor();
    adopt(p, AdoptFormula::kOverwrite, false);
  }

  void read_anchor(std::uint32_t tensor, float* out) override {
    const at::Tensor values = anchors_.at(tensor).cpu();
    if (values.numel() > 0) std::memcpy(out, values.data_ptr(), values.nbytes());
  }

  const char* place() const override { return "on the device"; }

 private:
  struct Fragment {
    DeviceMergePlan plan;
    DeviceState state;
    at::Tensor finite;             // whether what was staged last was
    std::vector<at::Tensor> rows;  // messages of all ranks, between stage() and adopt()
    std::uint64_t n = 0;
  };

  struct Scope {
    explicit Scope(const at::Device& device) : guard(device) {}
    const at::NoGradGuard no_grad;
    const c10::DeviceGuard guard;
  };

  at::TensorOptions options() const { return at::TensorOptions().dtype(at::kByte).device(device_); }
  at::Tensor zeros(std::uint64_t bytes) const { return at::zeros({static_cast<std::int64_t>(bytes)}, options()); }
  std::int64_t outer_arrays() const { return static_cast<std::int64_t>(outer_state_floats(outer_options(plan_.settings))); }

  const std::vector<at::Tensor>& take_rows(FragmentId p) {
    fragments_[p].rows = at::zeros({plan_.ranks, static_cast<std::int64_t>(plan_.messages[p].bytes)}, options()).unbind();
    return fragments_[p].rows;
  }

  // parameters <- formula; anchors <- next. `finite` may be undefined.
  void take(FragmentId p, at::TensorList next, std::optional<at::TensorList> sent, AdoptFormula formula, const at::Tensor& finite) {
    std::vector<std::pair<at::Tensor, at::Tensor>> buffers;  // each with what it is to be
    const std::vector<Segment>& segments = plan_.messages[p].contribution.segments;
    for (std::size_t i = 0; i < segments.size(); ++i) {
      if (!segments[i].buffer) continue;
      const at::Tensor& local = parameters_[segments[i].tensor];
      const at::Tensor global = next[i].view_as(local), since = (sent ? (*sent)[i].neg() : anchor_of(segments[i])).view_as(local);
      const at::Tensor values = formula == AdoptFormula::kRebase ? rebased_buffer(local, global, since, segments[i].verbatim) : global;
      buffers.emplace_back(local, finite.defined() ? values.where(finite, global) : values);
    }
    operator_of<ops::fragment_adopt>("fragment_adopt")
        .call(parameters_of(p), anchors_of(p), next, sent, formula_name(formula), plan_.settings.blend_alpha,
              finite.defined() ? std::optional<at::Tensor>(finite) : std::nullopt);
    for (const auto& [buffer, values] : buffers) buffer.copy_(values);
  }

  // Fetched anew: `p.data = ...` is followed. Detached: the operators record no gradient.
  std::vector<at::Tensor> parameters_of(FragmentId p) const {
    std::vector<at::Tensor> out;
    for (const Segment& segment : plan_.messages[p].contribution.segments) {
      const at::Tensor whole = parameters_[segment.tensor].detach();
      out.push_back(segment.rows ? whole.narrow(0, segment.rows->first, segment.rows->count) : whole);
    }
    return out;
  }

  at::Tensor anchor_of(const Segment& segment) const {
    return anchors_[segment.tensor].narrow(0, static_cast<std::int64_t>(segment.first), static_cast<std::int64_t>(segment.numel));
  }

  std::vector<at::Tensor> anchors_of(FragmentId p) const {
    std::vector<at::Tensor> out;
    for (const Segment& segment : plan_.messages[p].contribution.segments) out.push_back(anchor_of(segment));
    return out;
  }

  const CollectivePlan plan_;
  const at::Device device_;
  std::vector<at::Tensor> parameters_, anchors_;  // in the layout's order; anchors 1-D f32
  std::vector<Fragment> fragments_;
};

}  // namespace

void expect_device_memory(const CollectivePlan& plan, const at::Device& device) {
  const std::uint64_t outer = outer_state_floats(outer_options(plan.settings)) * sizeof(float);
  std::vector<std::uint64_t> blocks;  // in the sizes that will be asked for, since free memory need not be in one piece
  for (const TensorSpec& tensor : plan.layout.tensors) blocks.push_back(tensor.numel() * sizeof(float));
  for (const FragmentMessage& message : plan.messages) {
    blocks.insert(blocks.end(), {message.anchor.numel * sizeof(float), message.anchor.numel * outer});
  }
  const std::uint64_t kept = std::reduce(blocks.begin(), blocks.end());
  // The merge of the largest fragment: all ranks' messages, their mean, and the next weights, outer state and image.
  const FragmentMessage& largest = *std::ranges::max_element(plan.messages, {}, &FragmentMessage::bytes);
  const std::uint64_t numel = largest.anchor.numel;
  blocks.insert(blocks.end(), {largest.bytes * static_cast<std::uint64_t>(plan.ranks), numel * sizeof(float), numel * sizeof(float),
                               numel * outer, largest.image_layout.bytes});
  try {
    std::vector<at::Tensor> trial;
    for (const std::uint64_t bytes : blocks) {
      trial.push_back(at::empty({static_cast<std::int64_t>(bytes)}, at::device(device).dtype(at::kByte)));
    }
  } catch (const c10::OutOfMemoryError&) {
    throw ConfigError("collective mode needs " + std::to_string(kept) + " bytes on " + device.str() + " for the global state and " +
                      std::to_string(std::reduce(blocks.begin(), blocks.end()) - kept) +
                      " more for a merge, and the device has not that much memory free. Raise num_fragments to shrink the merge, or pass "
                      "backend=\"gloo\" to keep both in host memory");
  }
}

std::unique_ptr<CollectiveNumbers> device_numbers(const CollectivePlan& plan, std::vector<NamedParameter> parameters) {
  return std::make_unique<DeviceNumbers>(plan, std::move(parameters));
}

}  // namespace diloco
