// The run's model as this learner knows it from the WELCOMEs, and what the learner has added to its own since. Added tensors are this
// learner's alone until the run has them too (core/syncer/growth.h). It uses the Context only.
#pragma once

#include <cstdint>
#include <optional>
#include <vector>

#include "diloco/core/learner/context.h"

namespace diloco::learner_core {

class ModelPlan : InContext {
 public:
  struct Addition {
    std::uint32_t from = 0;               // tensors that the layout had
    std::uint64_t tokens = 0, steps = 0;  // so far
  };
  explicit ModelPlan(Context& context) : InContext(context), layout_(options().layout) {}

  const std::optional<Plan>& plan() const { return plan_; }  // none before the first WELCOME
  const Layout& layout() const { return layout_; }
  // Of what this process holds: its part of an island, or everything.
  const PayloadLayout& payload(FragmentId p, PayloadKind kind) const { return payloads_.at(p)[static_cast<std::size_t>(kind)]; }
  BufferPool& images() { return images_; }  // for the versions that arrive
  void add_tensors(const std::vector<TensorSpec>& tensors);
  void extend(const Welcome& welcome);
  Addition added_at(FragmentId p) const;
  bool has_grown() const;
  void say_layout(Hello& hello) const;
  void say_split_plan(Hello& hello) const;
  Layout own_part_of(const Welcome& welcome) const;
  void say_alone(const Welcome& welcome);

 private:
  std::optional<Plan> plan_;
  Layout layout_;
  PayloadLayouts payloads_;
  BufferPool images_;
  std::vector<Addition> growths_;
  std::vector<std::uint32_t> run_grown_from_;  // sizes of the layout before each growth of the run
};

}  // namespace diloco::learner_core
