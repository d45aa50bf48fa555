#include "diloco/core/learner/model_plan.h"

#include <fmt/format.h>

#include <algorithm>
#include <string_view>
#include <unordered_map>
#include <unordered_set>
#include <utility>

#include "diloco/base/amounts.h"
#include "diloco/fragment/buffers.h"

namespace diloco::learner_core {

// The learner's model has these too, from now on. The run may not have them yet.
void ModelPlan::add_tensors(const std::vector<TensorSpec>& tensors) {
  growths_.push_back({static_cast<std::uint32_t>(options().layout.tensors.size()), tokens(), steps()});
  context().add_tensors(tensors);
  if (!plan_) layout_ = options().layout;
}

// The first WELCOME's plan, or that of a run that has grown. What is known already stays as it is.
void ModelPlan::extend(const Welcome& welcome) {
  take(welcome, settings(), options().layout, island() ? options().island->part : Part{});
  run_grown_from_ = welcome.grown_from;
}

// When the fragment's newest tensor was added to this learner's model; zeros if it was there from the beginning.
ModelPlan::Addition ModelPlan::added_at(FragmentId p) const {
  Addition last;
  if (growths_.empty()) return last;
  std::unordered_set<std::string_view> names;
  for (const std::uint32_t tensor : plan_->fragments[p].tensors) names.insert(layout_.tensors[tensor].name);
  std::size_t newest = 0;
  for (std::size_t i = 0; i < options().layout.tensors.size(); ++i) newest = names.contains(options().layout.tensors[i].name) ? i : newest;
  for (const Addition& growth : growths_) {
    if (newest >= growth.from) last = growth;
  }
  return last;
}

bool ModelPlan::has_grown() const { return !growths_.empty() || !run_grown_from_.empty(); }

// What the run is known to have comes first, in its order and stages, so that a syncer without state makes the same plan of
// it; then the rest, as it was added.
void ModelPlan::say_layout(Hello& hello) const {
  if (island() || !has_grown()) {
    const bool in_parts = island() && options().island->parts > 1;  // its ranks list their boxes by the whole layout
    hello.layout = in_parts ? options().layout : without_other_buffers(options().layout, layout_);
    return;
  }
  const std::vector<TensorSpec>& own = options().layout.tensors;
  std::unordered_map<std::string_view, std::size_t> index;
  for (std::size_t i = 0; i < own.size(); ++i) index.emplace(own[i].name, i);
  std::vector<bool> said(own.size(), false);
  for (std::size_t i = 0; plan_ && i < layout_.tensors.size(); ++i) {
    const std::size_t at = index.at(layout_.tensors[i].name);
    said[at] = true;
    hello.layout.tensors.push_back(own[at]);
  }
  hello.grown_from = run_grown_from_;
  const auto stage = [this](std::size_t i) {
    return std::count_if(growths_.begin(), growths_.end(), [i](const Addition& growth) { return growth.from <= i; });
  };
  std::ptrdiff_t last = -1;
  for (std::size_t i = 0; i < own.size(); ++i) {
    if (said[i] || (plan_ && own[i].buffer)) continue;
    if (std::exchange(last, stage(i)) != last && !hello.layout.tensors.empty()) {
      hello.grown_from.push_back(static_cast<std::uint32_t>(hello.layout.tensors.size()));
    }
    hello.layout.tensors.push_back(own[i]);
  }
}

// So that a syncer without state need not find the same row ranges by itself. After say_layout().
void ModelPlan::say_split_plan(Hello& hello) const {
  if (!plan_ || !plan_->has_rows()) return;
  const std::size_t began = run_grown_from_.empty() ? layout_.tensors.size() : run_grown_from_.front();
  if (began != (hello.grown_from.empty() ? hello.layout.tensors.size() : hello.grown_from.front()))
    return;  // an island that joined a grown run
  const std::vector<std::uint32_t> index = indices_in(hello.layout, layout_);
  for (const Fragment& known : first_of(*plan_, plan_->cycle()).fragments) {
    Fragment& said = hello.split_plan.fragments.emplace_back(Fragment{{}, known.numel, known.shard});
    for (const std::uint32_t tensor : known.tensors) said.tensors.push_back(index[tensor]);
    for (const auto& [tensor, rows] : known.rows) said.rows[index[tensor]] = rows;
  }
}

// What of ours a run must have: what it began with, as far as that is known, and all that it names itself.
Layout ModelPlan::own_part_of(const Welcome& welcome) const {
  std::unordered_set<std::string_view> needed;
  for (const TensorSpec& tensor : welcome.layout.tensors) needed.insert(tensor.name);
  const Layout& known = run_grown_from_.empty() ? options().layout : layout_;
  const std::size_t began = !run_grown_from_.empty() ? run_grown_from_.front()
                            : growths_.empty()       ? known.tensors.size()
                                                     : growths_.front().from;
  for (std::size_t i = 0; i < began; ++i) needed.insert(known.tensors[i].name);
  Layout own;
  for (const TensorSpec& tensor : options().layout.tensors) {
    if (needed.contains(tensor.name)) own.tensors.push_back(tensor);
  }
  return without_other_buffers(std::move(own), welcome.layout);
}

void ModelPlan::say_alone(const Welcome& welcome) {
  std::unordered_set<std::string_view> theirs;
  for (const TensorSpec& tensor : welcome.layout.tensors) theirs.insert(tensor.name);
  std::vector<std::string> added, buffers;
  for (const TensorSpec& tensor : options().layout.tensors) {
    if (!theirs.contains(tensor.name)) (tensor.buffer ? buffers : added).push_back(tensor.name);
  }
  if (!plan_ && !buffers.empty()) {
    log(LogLevel::kWarning, "buffers-local",
        fmt::format("buffers stay local, because the run began without them: {}. The export lacks them, so save a "
                    "learner's model",
                    name_list(buffers)));
  }
  const std::size_t alone = added.size();
  if (alone == 0) return;
  log(LogLevel::kWarning, "parameters-local",
      fmt::format("the run does not have {} added while training ('{}'{}): this learner trains {} alone "
                  "until another learner adds the same",
                  count_text(alone, "parameter"), added.front(), alone > 1 ? " and others" : "", alone > 1 ? "them" : "it"));
}

}  // namespace diloco::learner_core
