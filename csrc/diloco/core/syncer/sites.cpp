#include "diloco/core/syncer/sites.h"

#include <fmt/format.h>

#include <algorithm>
#include <nlohmann/json.hpp>

#include "diloco/core/admission.h"
#include "diloco/core/syncer/permissions.h"

namespace diloco::syncer_core {

// A timeline belongs to one run, so a learner names it as its run_id.
bool Sites::keeps_out(PeerId peer, const Hello& hello) const {
  const std::string& timeline = options().timeline;
  if (!timeline.empty() && hello.run_id != timeline) {
    const std::string text = fmt::format(
        "learner '{}' is kept out, since it may hold weights that the run has abandoned: expected the timeline '{}', got '{}'. Its "
        "launcher restarts it, and one that you start by hand needs DILOCO_RUN_ID={}",
        hello.learner_id, timeline, hello.run_id, timeline);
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

void Sites::on_message(const FrameEvent& frame) {
  const std::string why = take(frame);
  if (!why.empty()) log(LogLevel::kWarning, "order-refused", "refused a site's message: " + why);
  send(frame.peer, MessageType::kCtlReply, nullptr, encode(CtlReply{why.empty(), why}));
}

// Returns why the message is refused, or "".
std::string Sites::take(const FrameEvent& frame) {
  std::string why;
  const auto message = control::decode_site_message(frame.payload, &why);
  if (!message) return why;
  if (frame.admitted_as.empty()) return "expected a key that names the site, and this syncer uses none; launch the run with --listen";
  const Party party = party_of(frame, options());
  const Right right = message->placement || message->lease ? Right::kSteer : Right::kConfirm;
  if (!may(party, right)) return refusal_of(party, right);
  if (message->lease) return fmt::format("this is not the hosted shard '{}'", message->lease->assignment.name());
  if (message->placement) placement_ = message->placement;
  if (message->confirmation) confirmed_[std::string(frame.admitted_as)] = *message->confirmation;
  if (message->host) hosts_[std::string(frame.admitted_as)] = *message->host;
  return {};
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
  auto asked = nlohmann::json::object(), confirmed = nlohmann::json::object();
  for (const auto& [ids, at] : asked_at_) asked[ids] = now() - at;
  for (const auto& [ids, one] : confirmed_) {
    const bool is_saved = one.stage == control::SiteStage::kSaved;
    confirmed[ids] = is_saved ? fmt::format("{:08x}", one.weights) : value_names(one.stage).at(static_cast<std::size_t>(one.stage));
  }
  status["sites"] = {
      {"timeline", options().timeline}, {"stopping", stopping_}, {"final", is_final()}, {"confirmed", confirmed}, {"asked_s", asked}};
  if (awaits_weights()) status["sites"]["awaits_weights"] = true;
}

void Sites::add_to(control::ShardState& state) const {
  state.timeline = options().timeline;
  state.stopping = stopping_;
  state.is_final = final_;
  state.awaits_weights = awaits_weights();
  state.placement = placement_;
  std::map<std::string, control::SiteState> sites;
  for (const auto& [ids, at] : asked_at_) sites[ids].asked_s = now() - at;
  for (const auto& [ids, confirmation] : confirmed_) sites[ids].confirmation = confirmation;
  for (const auto& [ids, report] : hosts_) sites[ids].host = report;
  for (const auto& [ids, site] : sites) state.sites.emplace_back(site).ids = ids;
}

bool Sites::awaits_weights() const {
  bool lacks = fragments_.size() == 0;
  for (FragmentId p = 0; p < fragments_.size(); ++p) lacks = lacks || (fragments_.owns(p) && !fragments_[p].state && !fragments_[p].saved);
  return options().awaits_weights && lacks;
}

}  // namespace diloco::syncer_core
