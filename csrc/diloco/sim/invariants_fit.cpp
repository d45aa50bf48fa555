// fit: what the preset may choose, and that a merge uses what the event log says. It does not judge what the core has measured.
#include <fmt/format.h>

#include <algorithm>
#include <cmath>
#include <nlohmann/json.hpp>
#include <utility>

#include "diloco/core/fit.h"
#include "diloco/sim/invariants_impl.h"

namespace diloco::sim {

void ShardInvariants::logs(const Log& log) {
  if (log.level == LogLevel::kWarning && log.text.find("halves its gain") != std::string::npos) impl_->announces_halving = true;
}

void ShardInvariants::Impl::on_fit(const nlohmann::json& line) {
  fitted = line["settings"];
  if (early_interval == fitted_sync_every()) early_interval.reset();
}

void ShardInvariants::Impl::on_interval(const nlohmann::json& line) {
  const std::uint32_t interval = line["sync_every"];
  if (settings.given.contains("sync_every") || interval == 0 || interval > fitted_sync_every()) {
    fail("fit", fmt::format("sync_every is {}, and the early phase chooses {}", fitted_sync_every(), interval));
  }
  early_interval = interval == fitted_sync_every() ? std::nullopt : std::optional(interval);
  for (const FragmentId p : own) fragments[p].due = std::min<Clock>(fragments[p].due, line["due_by"]);
}

bool ShardInvariants::Impl::all_members_finished(FragmentId p) const {
  return std::ranges::all_of(fragments[p].closing->members, [this](const auto& member) { return finished_lives.contains(member.first); });
}

void ShardInvariants::Impl::check_extrapolation(FragmentId p, const MergeJob& job) {
  for (const char* name : {"outer_lr", "outer_momentum", "iso_gain", "iso_floor"}) {
    if (settings.given.contains(name)) fail("fit", fmt::format("the user has set {}, and a merge is extrapolated", name));
  }
  if (job.outer.momentum < 0.01F) return;  // The rate of the early phase includes the lookahead.
  const bool may_share_last_step = all_members_finished(p) && job.share < 1.0;
  if (job.retraction != 0.0F && !may_share_last_step) fail("fit", "a merge looks ahead, and has an outer momentum too");
  const double times_mean = job.share * job.iso.floor * job.outer.lr / (1.0 - job.outer.momentum);
  if (times_mean > 1.001 * static_cast<double>(job.members.size())) {
    fail("fit", fmt::format("the mean of {} members is multiplied by {}, which is more than their sum", job.members.size(), times_mean));
  }
}

void ShardInvariants::Impl::check_fit(FragmentId p, const MergeJob& job) {
  if (!settings.fit) return;
  if (std::exchange(announces_halving, false)) ++halvings[p];
  for (const auto& [name, value] : fitted) {
    if (settings.given.contains(name)) fail("fit", fmt::format("the user has set {}, and the preset chooses {}", name, value));
  }
  if (fitted_sync_every() != settings.sync_every && fitted_sync_every() != settings.sync_every / 2) {
    fail("fit", fmt::format("sync_every = {} is fitted to {}", settings.sync_every, fitted_sync_every()));
  }
  if (job.lookahead != 0.0F) {
    if (!extrapolates(settings) || !job.shadow) return fail("fit", "a merge is published ahead, although the settings rule that out");
    const double gain = outer_gain(job.outer).long_run;
    const double logged = std::stod(fitted.at("outer_lr")) / (1.0 - std::stod(fitted.at("outer_momentum")));
    if (job.lookahead > 0.75F || std::abs(gain - logged) > 1e-3) {
      fail("fit", fmt::format("a merge is published {} steps ahead with a gain of {}, and the log says {}", job.lookahead, gain, logged));
    }
    return;
  }
  const bool has_more_gain = extrapolates(settings) && fitted.contains("iso_gain") && job.iso.gain > std::stof(fitted.at("iso_gain"));
  if (has_more_gain && job.outer.momentum >= 0.01F) {
    const double gain = job.share * job.iso.gain * outer_gain(job.outer).long_run;
    if (gain > 3.001 * static_cast<double>(job.members.size())) {
      fail("fit", fmt::format("a merge of {} members has a gain of {}, which is more than three for each", job.members.size(), gain));
    }
  }
  const bool is_extrapolated = has_more_gain || job.iso.floor != static_cast<float>(settings.iso_floor) || job.retraction != 0.0F;
  if (is_extrapolated) return check_extrapolation(p, job);
  const auto expect_used = [this](const char* name, float used, float least_share = 1.0F) {
    const std::string logged = fitted.contains(name) ? fitted.at(name) : settings.get(name);
    if (const auto value = static_cast<float>(std::stod(logged)); used > value || used < least_share * value)
      fail("fit", fmt::format("a merge uses {} = {}, and the log says {}", name, used, logged));
  };
  expect_used("outer_lr", job.outer.lr);
  expect_used("outer_momentum", job.outer.momentum);
  // That rule halves the gain of narrow matrices. Each warning of an overshoot halves it again, but never below the step of the mean.
  const bool is_at_least_mean = job.iso.gain * outer_gain(job.outer).long_run > 0.999;
  const float least_of_rule = std::ldexp(0.5F, is_at_least_mean ? -halvings[p] : 0);
  expect_used("iso_gain", job.iso.gain, extrapolates(settings) ? least_of_rule : 1.0F);

  if (fitted.contains("outer_momentum") && (job.outer.momentum < 0.25F || job.outer.momentum > 0.75F)) {
    fail("fit", fmt::format("outer_momentum is fitted to {}", job.outer.momentum));
  }
  const double length = job.outer.lr * (1.0 + job.outer.momentum), tuned = settings.outer_lr * (1.0 + settings.outer_momentum);
  if (fitted.contains("outer_lr") && std::abs(length - tuned) > 0.01) {  // The rate is rounded to hundredths.
    fail("fit", fmt::format("an outer step is {} times a new update, and the preset was tuned for {}", length, tuned));
  }
}

}  // namespace diloco::sim
