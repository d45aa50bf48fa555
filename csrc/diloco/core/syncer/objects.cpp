#include "diloco/core/syncer/objects.h"

#include <fmt/format.h>

#include <nlohmann/json.hpp>

#include "diloco/core/admission.h"
#include "diloco/core/syncer/permissions.h"

namespace diloco::syncer_core {

std::string Objects::refusal(const FrameEvent& frame, const ObjectRequest& request) const {
  std::string_view name = request.name;
  const std::string_view area = pop_segment(name);
  const bool writes = request.verb != ObjectVerb::kRead;
  if (writes && area != "files") return "only the model's files can be written";
  const Right right = area == "snapshot" ? Right::kSnapshot : writes || area == "donors" ? Right::kTrain : Right::kRead;
  if (const Party party = party_of(frame, options()); !may(party, right)) return refusal_of(party, right);
  if (right != Right::kTrain) return {};
  const LedgerEntry* entry = ledger_.entry_of(request.caller);
  const bool is_present = writes || sessions_.of_incarnation(request.caller);  // An upload may outlast its learner's session.
  if (entry && is_present && may_be(frame.admitted_as, entry->learner)) return {};
  return "only a learner that has joined this syncer may ask donors and send files, with its own key";
}

ObjectPlace Objects::find(PeerId peer, const ObjectRequest& request) {
  std::string_view name = request.name;
  const std::string_view area = pop_segment(name);
  if (area == "run") return {.bytes = text_object(fragments_.layout() ? encode(fragments_.outline(fragments_.extents().back())) : "")};
  if (area == "weights") return of_weights(pop_number(name), request);
  if (area == "snapshot") return of_snapshot(peer, name);
  const bool has_files = options().shard == 0 || (options().serves_own_files && request.verb == ObjectVerb::kRead);
  if (area == "files" && has_files) return {.kind = ObjectPlace::Kind::kDisk, .name = std::string(name)};
  if (options().shard != 0) throw NoObject(fmt::format("expected shard 0 at the first address, got shard {}", options().shard));
  if (area == "donors" && (name.empty() || name == "expected")) return {.bytes = text_object(donors_for(request.caller, !name.empty()))};
  if (area == "donors") return of_learner(area, name);
  throw NoObject("the syncer has no object of that name; install the same diloco version on both sides");
}

ObjectPlace Objects::of_weights(std::uint64_t fragment, const ObjectRequest& request) const {
  const auto p = static_cast<FragmentId>(fragment);
  if (fragment >= fragments_.size() || !fragments_.owns(p)) {
    throw NoObject(fmt::format("expected a fragment of shard {} of {}, got fragment {}; check the addresses", options().shard,
                               options().shards, fragment));
  }
  const std::uint64_t width = element_bytes(request), size = fragments_.plan().fragments[p].numel * width;
  if (request.offset + request.count % kToTheEnd > size || request.offset % width != 0 || request.count % width != 0) {
    throw NoObject(
        fmt::format("expected whole elements among the {} bytes of fragment {}, got {} from {}", size, p, request.count, request.offset));
  }
  return {.kind = ObjectPlace::Kind::kWeights, .fragment = p};
}

ObjectPlace Objects::of_snapshot(PeerId peer, std::string_view name) {
  const std::string whole(name);
  const std::string_view kind = pop_segment(name);
  if (kind == "index") return {.bytes = snapshots_.open(peer, pop_number(name))};
  snapshots_.check_collector(peer);
  return kind == "learners" && options().shard == 0 ? of_learner("snapshot", name) : ObjectPlace{.bytes = snapshots_.object(whole)};
}

// The learner is told the area that was checked here, because only a snapshot may have its own objects.
ObjectPlace Objects::of_learner(std::string_view area, std::string_view name) const {
  const Session* holder = sessions_.of_incarnation(pop_number(name));
  const std::uint64_t part = pop_number(name);
  if (!holder || !holder->whole || !holder->gives_state || part >= holder->lanes.size()) throw NoObject("it is not connected");
  return {.kind = ObjectPlace::Kind::kLearner, .holder = holder->id, .part = part, .name = fmt::format("{}/{}", area, name)};
}

std::string Objects::donors_for(Incarnation caller, bool with_starting) {
  std::erase_if(stateless_, [this](Incarnation one) { return !sessions_.of_incarnation(one); });
  if (with_starting) stateless_.insert(caller);
  const auto is_expected = [&](const Session& one) {
    return with_starting && one.control != 0 && one.pace.steps() == 0 && !one.finish.announced() &&
           !stateless_.contains(one.account->incarnation);
  };
  const Session* recipient = sessions_.of_incarnation(caller);
  nlohmann::json donors = nlohmann::json::array();
  for (const auto& [id, donor] : sessions_.all()) {
    if (!recipient || &donor == recipient || !(donor.has_state_to_give() || is_expected(donor))) continue;
    nlohmann::json& offer = donors.emplace_back(holder_json(donor));
    offer["unfit"] = unfit_donor(donor, *recipient);
    // Moments pass through the syncer, and take twice as long as the model in f32. Only lockstep needs them exactly.
    constexpr Seconds kShortS = 5.0;
    const Seconds model_s =
        4.0 * static_cast<double>(fragments_.layout()->numel()) * std::max(donor.link.cost().up, recipient->link.cost().down);
    offer["slow"] = settings().mode == Mode::kDecoupled && model_s > std::max(kShortS, settings().sync_every * donor.pace.step_s());
  }
  return donors.dump();
}

// Returns why it cannot give its state now, or "". In lockstep the others stand still, and adopt nothing, until the recipient trains.
std::string Objects::unfit_donor(const Session& donor, const Session& recipient) const {
  const Account& account = *donor.account;
  if (donor.pace.steps() == 0) return "it is still starting";
  if (!donor.whole) return "it is not connected on all its lanes";
  if (account.bad_payloads > 0 && donor.pace.clock() < account.bad_until + settings().sync_every) return "its last work was refused";
  if (settings().mode == Mode::kLockstep) return {};
  if (sessions_.stalled(donor)) return "it makes no steps";
  for (FragmentId p = 0; p < recipient.welcomed_at.size() && donor.has(p); ++p) {
    if (donor.adopted[p] < recipient.welcomed_at[p]) return "its weights are behind the run's";
  }
  return {};
}

}  // namespace diloco::syncer_core
