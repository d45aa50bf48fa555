// Calls of our own operators through the dispatcher, which picks the body for the device of the arguments.
#pragma once

#include <ATen/core/Tensor.h>
#include <ATen/core/dispatch/Dispatcher.h>

#include <cstdint>
#include <string>
#include <type_traits>
#include <vector>

#include "diloco/base/settings.h"
#include "diloco/core/island.h"
#include "diloco/fragment/plan.h"

namespace diloco {

// The operator whose body on the CPU is `body`.
template <auto& body>
const auto& operator_of(const char* name) {
  using Function = std::remove_reference_t<decltype(body)>;
  static const c10::TypedOperatorHandle<Function> handle =
      c10::Dispatcher::singleton().findSchemaOrThrow((std::string("diloco::") + name).c_str(), "").typed<Function>();
  return handle;
}

// Throws ConfigError that names an operator without a body for the device.
void check_operators(const at::Device& device);

// A payload layout as arguments of an operator.
struct SegmentLists {
  explicit SegmentLists(const PayloadLayout& layout);

  std::vector<std::int64_t> byte_offsets, numels, codecs;
};

// As the operator fragment_adopt wants it.
const char* formula_name(AdoptFormula formula);
// As the operator outer_step wants its settings.
std::string outer_settings(const Settings& settings);

}  // namespace diloco
