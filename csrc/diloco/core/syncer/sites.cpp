#include "diloco/core/syncer/sites.h"

#include <fmt/format.h>

#include <algorithm>
#include <nlohmann/json.hpp>

#include "diloco/core/admission.h"

namespace diloco::syncer_core {

// A timeline belongs to one run, so it may stand in place of the run_id.
bool Sites::keeps_out(PeerId peer, const Hello& hello) const {
  const std::string &timeline = options().timeline, &named = hello.timeline.empty() ? hello.run_id : hello.timeline;
  if (!timeline.empty() && named != timeline) {
    const std::string text = fmt::format(
        "learner '{}' is kept out, since it may hold weights that the run has abandoned: expected the timeline '{}', got '{}'. Its "
        "launcher restarts it, and one that you start by hand needs {}={}",
        hello.learner_id, timeline, named, hello.timeline.empty() ? "DILOCO_RUN_ID" : "DILOCO_TIMELINE", timeline);
    turn_away(peer, kOtherTimeline, text);
    log(LogLevel::kWarning, "other-timeline", text);
    return true;
  }
  if (!timeline.empty() || settings().run_id.empty() || hello.run_id == settings().run_id) return false;
  reject(peer, "run_id",
         fmt::format("the run here is '{}', learner '{}' belongs to run '{}'; check run_id and the address", settings().run_id,
                     hello.learner_id, hello.run_id));
  return true;
}

CtlReply Sites::confirm(std::string_view ids, const std::string& weights) {
  if (ids.empty()) return {false, "confirm: expected a key that names the site, and this syncer uses none; launch the run with --listen"};
  confirmed_[std::string(ids)] = weights;
  return {true, fmt::format("'{}' has confirmed its weights", ids)};
}

CtlReply Sites::post(std::string_view ids, const std::string& text) {
  if (ids.empty()) return {false, "post: expected a key that names the site, and this syncer uses none; launch the run with --listen"};
  posts_[std::string(ids)] = text;
  return {true, "the status shows it"};
}

void Sites::asked_by(std::string_view ids) {
  if (!options().timeline.empty() && !ids.empty()) asked_at_[std::string(ids)] = now();
}

// Until the first round, a learner that has the run's first weights needs no download and no donor. So the early syncs wait while some site
// is starting, and while one learner trains alone, to which they would only give its own update back.
bool Sites::awaits_starters() const {
  const std::uint32_t usual = settings().sync_every;
  if (options().timeline.empty() || fragments_.sync_every() >= usual || context().progress().clock >= usual) return false;
  const auto trains = [](const Session& one) { return one.pace.steps() > 0; };
  for (const FragmentSlot& slot : fragments_) {
    const auto must_download = [&](const Session& one) { return one.whole && one.own_weights() != slot.own_weights; };
    if (slot.state && (slot.own_weights.empty() || std::ranges::any_of(sessions_.live(), must_download))) return false;
  }
  const auto is_starting = [&](const auto& site) {
    const auto is_its = [&](const Session& one) { return may_be(site.first, one.account->learner); };
    const auto is_ready = [&](const Session& one) { return !is_its(one) || trains(one); };
    return site.first != kOperator && (std::ranges::none_of(sessions_.live(), is_its) || !std::ranges::all_of(sessions_.live(), is_ready));
  };
  return std::ranges::count_if(sessions_.live(), trains) < 2 || std::ranges::any_of(asked_at_, is_starting);
}

// A run without a timeline has the key only once it is ending.
void Sites::add_to(nlohmann::json& status) const {
  if (options().timeline.empty() && !stopping_ && !final_ && confirmed_.empty()) return;
  auto asked = nlohmann::json::object();
  for (const auto& [ids, at] : asked_at_) asked[ids] = now() - at;
  status["sites"] = {
      {"timeline", options().timeline}, {"stopping", stopping_}, {"final", is_final()}, {"confirmed", confirmed_}, {"asked_s", asked}};
  if (!posts_.empty()) status["sites"]["posts"] = posts_;
  bool lacks = fragments_.size() == 0;
  for (FragmentId p = 0; p < fragments_.size(); ++p) lacks = lacks || (fragments_.owns(p) && !fragments_[p].state && !fragments_[p].saved);
  if (options().awaits_weights && lacks) status["sites"]["awaits_weights"] = true;
}

}  // namespace diloco::syncer_core
