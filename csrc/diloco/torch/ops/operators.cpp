#include "diloco/torch/ops/operators.h"

#include <c10/core/DispatchKeySet.h>

#include "diloco/base/errors.h"

namespace diloco {
namespace {

constexpr const char* kOperators[] = {"fragment_diff", "fragment_adopt", "fragment_encode", "fragment_decode",
                                      "fragment_norms", "mean_merge",    "rda_merge",       "outer_step"};

}  // namespace

void check_operators(const at::Device& device) {
  const c10::DispatchKey key = c10::computeDispatchKey(at::kFloat, at::kStrided, device);
  for (const char* name : kOperators) {
    const auto handle = c10::Dispatcher::singleton().findSchemaOrThrow((std::string("diloco::") + name).c_str(), "");
    if (handle.hasKernelForDispatchKey(key)) continue;
    throw ConfigError("the tensors are on " + device.str() + " and this build of diloco has no kernel of diloco::" + name +
                      " for it; merge in host memory (a gloo group, or no merge_device), or build with CMAKE_ARGS=-DDILOCO_USE_CUDA=ON");
  }
}

const char* formula_name(AdoptFormula formula) {
  static constexpr const char* kNames[] = {"overwrite", "blend", "rebase"};
  return kNames[static_cast<std::size_t>(formula)];
}

SegmentLists::SegmentLists(const PayloadLayout& layout) {
  for (const Segment& segment : layout.segments) {
    byte_offsets.push_back(static_cast<std::int64_t>(segment.byte_offset));
    numels.push_back(static_cast<std::int64_t>(segment.numel));
    codecs.push_back(static_cast<std::int64_t>(segment.codec));
  }
}

std::string outer_settings(const Settings& settings) {
  std::string text;
  for (const auto& [name, value] : settings.to_map()) {
    if (name.starts_with("outer_")) text += name + "=" + value + " ";
  }
  return text;
}

}  // namespace diloco
