#include "diloco/core/syncer/fragment_table.h"

#include <fmt/format.h>
#include <fmt/ranges.h>

#include <algorithm>
#include <utility>

#include "diloco/base/amounts.h"
#include "diloco/core/syncer/event_line.h"
#include "diloco/fragment/buffers.h"
#include "diloco/rule/constants.h"

namespace diloco::syncer_core {

bool FragmentTable::owns(FragmentId p) const { return p < plan_.size() && plan_.fragments[p].shard == options().shard; }

std::shared_ptr<const FragmentState> FragmentTable::newest(FragmentId p) const {
  if (p >= slots_.size()) return nullptr;
  return !slots_[p].state && slots_[p].saved ? slots_[p].saved->state : slots_[p].state;
}

std::uint32_t FragmentTable::owned(std::uint32_t of_first) const {
  std::uint32_t count = 0;
  for (FragmentId p = 0; p < std::min(of_first, plan_.size()); ++p) count += owns(p);
  return count;
}

std::uint32_t FragmentTable::without_weights() const {
  std::uint32_t count = 0;
  for (FragmentId p = 0; p < plan_.size(); ++p) count += owns(p) && !slots_[p].state;
  return count;
}

bool FragmentTable::added(FragmentId p) const { return p >= plan_.cycle(); }

// A quorum of it: in lockstep a round waits for everybody who has it, and for nobody else.
std::uint32_t FragmentTable::quorum_of(FragmentId p) const {
  return settings().mode == Mode::kLockstep && added(p) ? 1 : settings().min_quorum;
}

bool FragmentTable::too_stale(const Version& base, FragmentId p) const {
  const FragmentSlot& slot = slots_[p];
  if (!slot.state) return true;  // the weights it started from have just given way to newer ones
  if (base == slot.state->version) return false;
  if (settings().anchor == Anchor::kSyncer && !slot.retained.contains(base)) return true;
  const std::uint64_t limit = settings().staleness_limit();
  return limit > 0 && slot.state->version.n > base.n + limit;
}

Clock FragmentTable::first_due_clock(FragmentId p) const {
  return settings().mode == Mode::kLockstep ? lockstep_next_staging(p, 1, settings(), plan_.cycle())
                                            : first_due(p, sync_every_, plan_.cycle());
}

Clock FragmentTable::next_due_clock(FragmentId p, Clock opened_at) const {
  return settings().mode == Mode::kLockstep ? lockstep_next_staging(p, opened_at + 1, settings(), plan_.cycle())
                                            : next_due(p, opened_at, sync_every_, plan_.cycle());
}

std::uint64_t FragmentTable::largest_contribution() const {
  std::uint64_t largest = 0;
  for (FragmentId p = 0; p < slots_.size(); ++p) largest = std::max(largest, owns(p) ? slots_[p].contribution.bytes : 0);
  return largest;
}

std::uint64_t FragmentTable::retained_bytes() const {
  std::uint64_t bytes = 0;
  for (const auto& slot : slots_) {
    for (const auto& [version, image] : slot.retained) bytes += image->size();
  }
  return bytes;
}

// What a WELCOME says to everybody who has so much of the model. No token, no session: nothing can be done with it.
Welcome FragmentTable::outline(const RunModel::Extent& extent) const {
  Welcome outline;
  outline.layout = *layout_;
  outline.layout.tensors.resize(extent.tensors);
  outline.plan = first_of(plan_, extent.fragments);
  for (const auto& earlier : extents_) {
    if (earlier.tensors < extent.tensors) outline.grown_from.push_back(static_cast<std::uint32_t>(earlier.tensors));
  }
  outline.settings = settings().to_map();
  for (FragmentId p = 0; p < extent.fragments; ++p) outline.versions.push_back(slots_[p].version());
  outline.merged_to.resize(extent.fragments);
  return outline;
}

// A copy that never changes, for whoever stores it.
std::shared_ptr<const RunModel> FragmentTable::model() {
  if (!model_ || model_->plan.size() != plan_.size()) model_ = std::make_shared<RunModel>(RunModel{*layout_, plan_, extents_});
  return model_;
}

// A learner that reports on fragments has a plan from an earlier incarnation of the syncer, and cannot take another.
void FragmentTable::begin_with(const Hello& first) {
  Layout began = first.layout;  // what was added later is agreed on as it was then
  if (!first.grown_from.empty()) began.tensors.resize(first.grown_from.front());
  plan_ = first.adopted.empty() ? make_plan(began, settings(), options().shards)
                                : resume_plan(began, first.split_plan, settings(), options().shards);
  layout_ = std::move(began);
  extents_ = {{layout_->tensors.size(), plan_.size()}};
  slots_.clear();
  fill_slots();
}

// Of an earlier incarnation, or from before a growth that is taken back.
void FragmentTable::take_model(const RunModel& taken) {
  layout_ = taken.layout;
  plan_ = taken.plan;
  extents_ = taken.extents;
  slots_.resize(std::min<std::size_t>(slots_.size(), plan_.size()));
  fill_slots();
}

void FragmentTable::append(const std::vector<TensorSpec>& tensors) {
  layout_->tensors.insert(layout_->tensors.end(), tensors.begin(), tensors.end());
  plan_ = grow_plan(plan_, *layout_, settings().fragmenter);
  extents_.push_back({layout_->tensors.size(), plan_.size()});
  fill_slots();
}

// Another model may do.
void FragmentTable::clear() {
  layout_.reset();
  plan_ = {};
  extents_.clear();
  slots_.clear();
  model_.reset();
}

void FragmentTable::announce_layout() {
  nlohmann::json fragments = nlohmann::json::array();
  for (const auto& fragment : plan_.fragments) {
    nlohmann::json names = nlohmann::json::array();
    for (const auto tensor : fragment.tensors) names.push_back(layout_->tensors[tensor].name);
    fragments.push_back({{"tensors", names}, {"numel", fragment.numel}, {"shard", fragment.shard}});
    for (const auto& [tensor, rows] : fragment.rows) fragments.back()["rows"][layout_->tensors[tensor].name] = {rows.first, rows.count};
  }
  nlohmann::json tensors = nlohmann::json::array();
  for (const auto& tensor : layout_->tensors) {
    tensors.push_back({{"name", tensor.name}, {"shape", tensor.shape}, {"dtype", dtype_name(tensor.dtype)}, {"aliases", tensor.aliases}});
    if (tensor.buffer) tensors.back()["buffer"] = tensor.buffer_dtype;
  }
  nlohmann::json line{{"event", "plan"}, {"fragments", fragments}, {"layout", tensors}};
  if (!layout_->fixed.empty()) line["fixed"] = layout_->fixed;
  record(line);
  const Layout trained = without_buffers(*layout_);
  std::string text = fmt::format("the model has {} in {} and {}", count_text(trained.numel(), "parameter"),
                                 count_text(trained.tensors.size(), "tensor"), count_text(plan_.size(), "fragment"));
  if (options().shards > 1) {
    text += fmt::format(", {} of them on this shard, {} of {}", owned(), options().shard, options().shards);
  }
  if (const std::size_t buffers = layout_->tensors.size() - trained.tensors.size()) text += ", and " + count_text(buffers, "buffer");
  log(LogLevel::kInfo, text);
  if (settings().merge == MergeKind::kIso) say_isotropic();
  Settings of_preset;
  of_preset.set("preset", settings().get("preset"));
  if (settings().merge_overrides == of_preset.merge_overrides) return;  // common names, which few models have all of
  for (const auto& rule : unmatched_rules(*layout_, settings())) {
    log(LogLevel::kWarning, "unmatched-merge-rule",
        fmt::format("merge_overrides: \"{}\" matches no parameter of this model, such as '{}'; rules are "
                    "separated by semicolons",
                    rule, layout_->tensors.front().name));
  }
}

// A run that knows no fixed tensors takes those of the first learner that has some, and a learner with trained weights has the run's.
// The first learner after the syncer's start may begin a stage with another frozen base, unless it is of an invited site.
std::vector<std::string> FragmentTable::compare_fixed(const Hello& hello, bool invited) {
  if (layout_->fixed.empty() || std::ranges::any_of(hello.adopted, [](const Version& one) { return one.n > 0; })) take_fixed(hello);
  std::vector<std::string> names = other_frozen_tensors(hello.layout, *layout_);
  if (!names.empty() && (has_met_learner_ || invited)) return options().shard == 0 ? names : std::vector<std::string>{};
  has_met_learner_ = true;
  for (const std::string& name : names) layout_->fixed[name] = hello.layout.fixed.at(name), model_.reset();
  if (!names.empty() && options().shard == 0) {
    log(LogLevel::kWarning, "script-changed",
        fmt::format("the run goes on with the frozen tensors of learner '{}', which has other values in {}", hello.learner_id,
                    name_list(names)));
  }
  return {};
}

void FragmentTable::take_fixed(const Hello& hello) {
  if (std::exchange(layout_->fixed, hello.layout.fixed) != hello.layout.fixed) model_.reset();
}

void FragmentTable::say_isotropic() const {
  constexpr std::size_t kNamed = 12;
  std::size_t isotropic = 0;
  std::string of_tables;
  std::vector<std::string> others;
  for (FragmentId p = 0; p < plan_.size(); ++p) {
    const PayloadLayout payload = payload_layout(*layout_, plan_, p, PayloadKind::kContribution, settings());
    const IsoPlan iso = iso_plan(*layout_, payload, settings());
    if (std::ranges::any_of(iso.tensors, &IsoPlan::Tensor::table))
      of_tables = fmt::format(" ({} times that for embeddings and heads)", rule::kTableGainFactor);
    for (std::size_t i = 0; i < payload.segments.size(); ++i) {
      if (payload.segments[i].first > 0) continue;  // a split tensor counts once
      isotropic += iso.has(i) ? 1 : 0;
      const TensorSpec& tensor = layout_->tensors[payload.segments[i].tensor];
      if (tensor.shape.size() >= 2 && !tensor.buffer && !iso.has(i)) others.push_back(fmt::format("'{}'", tensor.name));
    }
  }
  if (isotropic == 0) return;
  const std::size_t count = others.size();
  if (count == 0) others.emplace_back("none");
  if (count > kNamed) others.resize(kNamed), others.push_back("...");
  log(LogLevel::kInfo,
      fmt::format("{} {} the isotropic merge and iso_gain times the outer step{}. Routers and small output "
                  "layers should not get it; name them in merge_overrides if this list lacks them. Matrices without it ({}): {}",
                  isotropic, isotropic == 1 ? "tensor gets" : "tensors get", of_tables, count, fmt::join(others, ", ")));
}

// Those of fragments that have none yet.
void FragmentTable::fill_slots() {
  for (FragmentId p = static_cast<FragmentId>(slots_.size()); p < plan_.size(); ++p) {
    FragmentSlot& slot = slots_.emplace_back();
    static_cast<FragmentFormat&>(slot) = fragment_format(*layout_, plan_, p, settings());
    slot.due = first_due_clock(p);
  }
}

}  // namespace diloco::syncer_core
