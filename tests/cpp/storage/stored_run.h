// A small run to store: five tensors in two fragments, with weights that tell their version.
#pragma once

#include <cstring>
#include <memory>

#include "diloco/storage/state_directory.h"

namespace diloco::test {

inline Settings stored_settings() {
  Settings settings;
  settings.set("num_fragments", "2");
  settings.set("outer_optimizer", "nesterov");
  settings.set("outer_momentum", "0.9");
  return settings;
}

inline std::shared_ptr<const RunModel> stored_model() {
  RunModel model;
  for (int i = 0; i < 4; ++i) model.layout.tensors.push_back({"layer." + std::to_string(i), {2, 3 + i}, Dtype::kBf16, {}});
  model.layout.tensors.push_back({"scale", {}, Dtype::kF32, {"tied"}});
  model.plan = make_plan(model.layout, Fragmenter::kBalanced, 2);
  model.extents = {{model.layout.tensors.size(), model.plan.size()}};
  return std::make_shared<RunModel>(std::move(model));
}

inline SavedFragment stored_version(const RunModel& model, FragmentId p, Version version) {
  const std::uint64_t numel = model.plan.fragments[p].numel;
  auto state = std::make_shared<FragmentState>();
  state->version = version;
  state->theta = Buffer::make(numel * sizeof(float));
  state->outer_state = Buffer::make(numel * sizeof(float));
  for (std::uint64_t i = 0; i < numel; ++i) {
    state->theta->f32()[i] = static_cast<float>(1000 * version.n + 100 * p + i);
    state->outer_state->f32()[i] = -state->theta->f32()[i];
  }
  state->outer_steps = version.n;
  return {state, {{0xfeedfacecafebeefull, 10 * version.n}, {7, 3}}, 5 * version.n, version.n + 1};
}

inline bool same(const SavedFragment& a, const SavedFragment& b) {
  const auto bits = [](const BufferPtr& x, const BufferPtr& y) {
    return x->size() == y->size() && std::memcmp(x->data(), y->data(), x->size()) == 0;
  };
  return bits(a.state->theta, b.state->theta) && bits(a.state->outer_state, b.state->outer_state) &&
         a.state->version == b.state->version && a.state->outer_steps == b.state->outer_steps && a.merged == b.merged &&
         a.clock == b.clock && a.round == b.round;
}

}  // namespace diloco::test
