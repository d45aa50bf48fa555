// fit: the bounds of the preset's choices in every phase of a run, and that a merge uses the values that are set. It does not judge what
// the core has measured.
#include <fmt/format.h>

#include <algorithm>
#include <cmath>
#include <limits>
#include <nlohmann/json.hpp>

#include "diloco/fragment/merge_kinds.h"
#include "diloco/rule/scope.h"
#include "diloco/sim/invariants_impl.h"

namespace diloco::sim {
namespace {

constexpr double kRoundings = 1.001;

// It is at most the width that the rule uses, and 0 for a model without matrices.
double least_width(const Layout& layout) {
  std::optional<std::size_t> least;
  for (const TensorSpec& tensor : layout.tensors) {
    if (tensor.shape.size() < 2) continue;
    const MatrixStack stack = MatrixStack::of(tensor.shape);
    least = std::min({least.value_or(stack.rows), stack.rows, stack.columns});
  }
  return static_cast<double>(least.value_or(0));
}

}  // namespace

void ShardInvariants::Impl::on_interval(const nlohmann::json& line) {
  fit.interval = line["sync_every"];
  const std::uint32_t longest = fit.values.contains("sync_every") ? std::stoul(fit.values.at("sync_every")) : 0;
  if (sync_every() == 0 || sync_every() > longest) {
    fail("fit", fmt::format("sync_every is fitted to {}, and the interval becomes {}", longest, sync_every()));
  }
  if (longest != settings.sync_every && longest != settings.sync_every / 2) {
    fail("fit", fmt::format("sync_every = {} is fitted to {}", settings.sync_every, longest));
  }
  for (const FragmentId p : own) fragments[p].due = std::min<Clock>(fragments[p].due, line["due_by"]);
}

void ShardInvariants::Impl::on_optimizer(const SessionBooks& session, const Heartbeat& heartbeat) {
  if (!heartbeat.momentum) return;
  Heartbeat& told = fit.optimizers[session.life->incarnation];
  if (heartbeat.peak_stride != told.peak_stride) fit.peak_stride = 0.0;  // A new schedule has a top of its own.
  told = heartbeat;
  const double most = rule::scales_inner(settings) ? std::sqrt(static_cast<double>(options.learners.size())) : 1.0;
  if (heartbeat.rate_scale < 1.0 || heartbeat.rate_scale > most) {
    fail("fit", fmt::format("{} has {} times its inner learning rate, and may have {}", session.life->id, heartbeat.rate_scale, most));
  }
}

bool ShardInvariants::Impl::all_members_finished(FragmentId p) const {
  return std::ranges::all_of(fragments[p].closing->members, [this](const auto& member) { return finished_lives.contains(member.first); });
}

void ShardInvariants::Impl::check_fit(FragmentId p, const MergeJob& job) {
  if (!settings.fit) return;
  for (const auto& [name, value] : fit.values) {
    if (settings.given.contains(name)) fail("fit", fmt::format("the user has set {}, and the preset chooses {}", name, value));
  }
  if (job.lookahead != 0.0F || (job.retraction != 0.0F && !all_members_finished(p))) fail("fit", "a merge looks ahead");
  if (rule::is_fitted(settings, "outer_momentum") && job.outer.momentum > 0.75F) {
    fail("fit", fmt::format("outer_momentum is fitted to {}", job.outer.momentum));
  }
  const auto is_chosen = [this](const char* name) { return rule::is_fitted(settings, name); };
  const auto expect_set = [&](const char* name, bool is_set, float used) {
    if (is_set && used != static_cast<float>(std::stod(settings.get(name)))) {
      fail("fit", fmt::format("a merge uses {} = {}, and the settings say {}", name, used, settings.get(name)));
    }
  };
  expect_set("outer_lr", !is_chosen("outer_lr"), job.outer.lr);
  expect_set("outer_momentum", !is_chosen("outer_momentum"), job.outer.momentum);
  expect_set("iso_gain", !is_chosen("iso_gain"), job.iso.gain);
  expect_set("iso_floor", !rule::chooses_floor(settings), job.iso.floor);
  if (rule::chooses_gains(settings)) check_adapted_step(p, job);
}

// All gains are those of the long run, which no single step exceeds.
void ShardInvariants::Impl::check_adapted_step(FragmentId p, const MergeJob& job) {
  std::set<Incarnation> live;
  for (const auto& [id, session] : sessions) live.insert(session.life->incarnation);
  double rate_scale = std::numeric_limits<double>::infinity();
  for (const auto& [life, copy] : fragments[p].closing->members) {
    const auto told = fit.optimizers.find(life->incarnation);
    rate_scale = std::min(rate_scale, told == fit.optimizers.end() ? 1.0 : told->second.rate_scale);
    if (told != fit.optimizers.end() && live.contains(life->incarnation)) fit.peak_stride = std::max(fit.peak_stride, told->second.stride);
  }
  const double vectors = outer_gain(job.outer).long_run, leading = vectors * job.iso.floor, matrices = vectors * job.iso.gain;
  const auto members = static_cast<double>(job.members.size());
  const double learners = std::max(members, static_cast<double>(options.learners.size()));  // A learner may be a member twice.
  const auto expect_at_most = [this](const char* what, double value, double most) {
    if (!(value <= kRoundings * most)) fail("fit", fmt::format("{} is {}, and may be {}", what, value, most));
  };
  expect_at_most("the gain of averaged tensors", job.share * vectors, members);
  expect_at_most("the gain of matrices over that of their leading directions", matrices / leading, 2.75 * std::sqrt(learners));
  expect_at_most("the gain of tables", vectors * job.iso.table_gain, 3.3 * std::sqrt(learners));
  expect_at_most("the shortfall against the plain mean", 1.0 / std::min(vectors, matrices), 1.0);
  if (leading <= kRoundings) return;
  expect_at_most("the inner and the outer gain together", job.share * leading * rate_scale, members);
  expect_at_most("the reach of a step", leading * rate_scale * fit.peak_stride * least_width(options.layout), 4.0 * settings.trust_radius);
}

}  // namespace diloco::sim
