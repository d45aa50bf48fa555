#include "diloco/torch/ops/checks.h"

#include <algorithm>
#include <sstream>
#include <string>

#include "diloco/base/errors.h"
#include "diloco/base/settings.h"

namespace diloco::ops {
namespace {

void check_same_length(const char* op, const char* first, std::size_t expected, const char* second, std::size_t got) {
  TORCH_CHECK_VALUE(expected == got, op, ": expected as many ", second, " as ", first, " (", expected, "), got ", got);
}

// An array of `numel` values that a kernel can use in place.
void check_dense(const char* op, const char* what, const at::Tensor& tensor, std::int64_t numel, const at::Device& device,
                 bool bf16_too = false) {
  const bool type = tensor.scalar_type() == at::kFloat || (bf16_too && tensor.scalar_type() == at::kBFloat16);
  TORCH_CHECK_VALUE(type && tensor.device() == device && tensor.is_contiguous(), op, ": expected ", what,
                    " to be contiguous float32", bf16_too ? " or bfloat16" : "", " on ", device, ", got ", tensor.toString(), " on ",
                    tensor.device(), " with strides ", tensor.strides(), "; call .float().contiguous() first");
  TORCH_CHECK_VALUE(tensor.numel() == numel, op, ": expected ", numel, " values in ", what, ", got ", tensor.numel());
}

void check_bytes(const char* op, const char* what, const at::Tensor& tensor, const at::Device& device) {
  TORCH_CHECK_VALUE(tensor.scalar_type() == at::kByte && tensor.dim() == 1 && tensor.is_contiguous() && tensor.device() == device,
                    op, ": expected ", what, " to be a contiguous 1-D uint8 tensor on ", device, ", got ", tensor.toString(), " ",
                    tensor.sizes(), " on ", tensor.device());
}

void check_fits(const char* op, std::size_t tensor, std::int64_t offset, std::int64_t size, const char* what, std::int64_t has) {
  TORCH_CHECK_VALUE(offset >= 0 && offset <= has - size, op, ": tensor ", tensor, " needs bytes [", offset, ", ", offset, " + ", size,
                    ") of ", what, ", which has ", has);
}

void check_codecs(const char* op, at::IntArrayRef codecs) {
  const auto known = static_cast<std::int64_t>(codec_names().size());
  for (std::size_t i = 0; i < codecs.size(); ++i) {
    TORCH_CHECK_VALUE(codecs[i] >= 0 && codecs[i] < known, op, ": expected codecs from 0 to ", known - 1, " (", codec_names(),
                      "), number ", i, " is ", codecs[i]);
  }
}

std::int64_t check_table(const char* op, const SegmentTable& table, const char* what, std::int64_t payload_bytes) {
  check_same_length(op, "numels", table.size(), "byte_offsets", table.byte_offsets.size());
  check_same_length(op, "numels", table.size(), "codecs", table.codecs.size());
  check_codecs(op, table.codecs);
  std::int64_t numel = 0;
  for (std::size_t i = 0; i < table.size(); ++i) {
    TORCH_CHECK_VALUE(table.numels[i] >= 0, op, ": expected numels >= 0, number ", i, " is ", table.numels[i]);
    check_fits(op, i, table.byte_offsets[i], table.bytes(i), what, payload_bytes);
    numel += table.numels[i];
  }
  return numel;
}

// "outer_optimizer=nesterov outer_lr=0.7 outer_momentum=0.9": the settings by their names.
OuterOptions options_from(const char* op, std::string_view text) {
  Settings settings;
  try {
    std::istringstream words{std::string(text)};
    for (std::string word; words >> word;) {
      const std::size_t equals = std::min(word.find('='), word.size());
      const std::string name = word.substr(0, equals);
      TORCH_CHECK_VALUE(name.starts_with("outer_") && equals < word.size(), op,
                        ": expected settings like \"outer_optimizer=nesterov outer_lr=0.7\", got \"", word, "\"");
      settings.set(name, word.substr(equals + 1));
    }
    settings.validate();
  } catch (const ConfigError& error) {
    TORCH_CHECK_VALUE(false, op, ": ", error.what());
  }
  return outer_options(settings);
}

}  // namespace

PayloadLayout layout_of(const SegmentTable& table) {
  PayloadLayout layout;
  for (std::size_t i = 0; i < table.size(); ++i) {
    const auto numel = static_cast<std::uint64_t>(table.numels[i]), offset = static_cast<std::uint64_t>(table.byte_offsets[i]);
    layout.segments.push_back({static_cast<std::uint32_t>(i), table.codec(i), numel, layout.numel, offset});
    layout.numel += numel;
    layout.bytes = std::max(layout.bytes, offset + static_cast<std::uint64_t>(table.bytes(i)));
  }
  return layout;
}

void check_fragment_diff(at::TensorList params, at::TensorList anchors, const at::Tensor& out, at::IntArrayRef byte_offsets,
                         at::IntArrayRef codecs) {
  const char* op = "fragment_diff";
  check_same_length(op, "params", params.size(), "anchors", anchors.size());
  check_same_length(op, "params", params.size(), "byte_offsets", byte_offsets.size());
  check_same_length(op, "params", params.size(), "codecs", codecs.size());
  check_codecs(op, codecs);
  check_bytes(op, "out", out, out.device());
  for (std::size_t i = 0; i < params.size(); ++i) {
    TORCH_CHECK_VALUE(params[i].device() == out.device(), op, ": expected params on ", out.device(), ", number ", i, " is on ",
                      params[i].device());
    check_dense(op, "anchors", anchors[i], params[i].numel(), out.device());
    const std::uint64_t bytes = codec_bytes(static_cast<Codec>(codecs[i]), static_cast<std::uint64_t>(params[i].numel()));
    check_fits(op, i, byte_offsets[i], static_cast<std::int64_t>(bytes), "out", out.numel());
  }
}

AdoptFormula check_fragment_adopt(at::TensorList params, at::TensorList anchors, at::TensorList next,
                                  std::optional<at::TensorList> sent, std::string_view formula, const std::optional<at::Tensor>& finite) {
  const char* op = "fragment_adopt";
  check_same_length(op, "params", params.size(), "anchors", anchors.size());
  check_same_length(op, "params", params.size(), "next", next.size());
  if (sent) check_same_length(op, "params", params.size(), "sent", sent->size());
  for (std::size_t i = 0; i < params.size(); ++i) {
    const at::Device device = params[i].device();
    check_dense(op, "anchors", anchors[i], params[i].numel(), device);
    check_dense(op, "next", next[i], params[i].numel(), device, true);
    if (sent) check_dense(op, "sent", (*sent)[i], params[i].numel(), device, true);
    TORCH_CHECK_VALUE(device == params[0].device(), op, ": expected all params on ", params[0].device(), ", number ", i, " is on ", device);
  }
  if (finite && !params.empty()) {
    TORCH_CHECK_VALUE(finite->scalar_type() == at::kBool && finite->numel() == 1 && finite->device() == params[0].device(), op,
                      ": expected finite to be one bool on ", params[0].device(), ", got ", finite->toString(), " ", finite->sizes());
  }
  if (formula == "overwrite") return AdoptFormula::kOverwrite;
  if (formula == "blend") return AdoptFormula::kBlend;
  TORCH_CHECK_VALUE(formula == "rebase", op, ": expected formula overwrite, blend or rebase, got '", formula, "'");
  return AdoptFormula::kRebase;
}

void check_fragment_encode(const char* op, const at::Tensor& dense, const at::Tensor& payload, const SegmentTable& table) {
  check_bytes(op, "payload", payload, dense.device());
  check_dense(op, "dense", dense, check_table(op, table, "payload", payload.numel()), dense.device());
}

void check_fragment_norms(const at::Tensor& payload, const SegmentTable& table) {
  const char* op = "fragment_norms";
  check_bytes(op, "payload", payload, payload.device());
  check_table(op, table, "payload", payload.numel());
}

void check_merge(const char* op, at::TensorList payloads, const at::Tensor& weights, const at::Tensor& out,
                 const SegmentTable& table, const c10::List<bool>* rda) {
  TORCH_CHECK_VALUE(!payloads.empty(), op, ": expected at least one payload, got none");
  TORCH_CHECK_VALUE(weights.dim() == 1 && weights.scalar_type() == at::kDouble && weights.device() == out.device() &&
                        weights.is_contiguous(),
                    op, ": expected weights to be a contiguous 1-D float64 tensor on ", out.device(), ", got ", weights.toString(), " ",
                    weights.sizes(), " on ", weights.device());
  check_same_length(op, "payloads", payloads.size(), "weights", static_cast<std::size_t>(weights.numel()));
  for (const at::Tensor& payload : payloads) {
    check_bytes(op, "payloads", payload, out.device());
    TORCH_CHECK_VALUE(payload.numel() == payloads[0].numel(), op, ": expected payloads of ", payloads[0].numel(), " bytes, got ",
                      payload.numel());
  }
  if (rda) check_same_length(op, "numels", table.size(), "rda", rda->size());
  check_dense(op, "out", out, check_table(op, table, "a payload", payloads[0].numel()), out.device());
}

OuterOptions check_outer_step(const at::Tensor& gradient, const at::Tensor& theta, const std::optional<at::Tensor>& state,
                              std::string_view settings, std::int64_t step) {
  const char* op = "outer_step";
  const OuterOptions options = options_from(op, settings);
  TORCH_CHECK_VALUE(step >= 0, op, ": expected step >= 0, the outer steps already made, got ", step);
  check_dense(op, "theta", theta, theta.numel(), theta.device());
  check_dense(op, "gradient", gradient, theta.numel(), theta.device());
  if (const auto floats = static_cast<std::int64_t>(outer_state_floats(options)); floats > 0) {
    TORCH_CHECK_VALUE(state.has_value(), op, ": this optimizer needs `state`, ", floats, " times theta in zeros at first");
    check_dense(op, "state", *state, floats * theta.numel(), theta.device());
  }
  return options;
}

}  // namespace diloco::ops
