// Learners that hold weights of another life of the syncer: whose are taken, whether they are intact, and whether they show that
// this syncer is the stale one.
#include <algorithm>

#include <fmt/format.h>
#include <nlohmann/json.hpp>

#include "diloco/core/digest.h"
#include "diloco/core/syncer_impl.h"
#include "diloco/core/syncer_record.h"

namespace diloco {

constexpr Seconds kSayFencedEveryS = 30.0;
constexpr std::size_t kFencedKept = 4096;

// What this syncer gave out in its own epoch is its origin again, not something newer.
Version SyncerCore::Impl::before_this_life(FragmentId p, Version held) const {
  return held.epoch == epoch ? slots[p].origin : held;
}

// A life without state may have begun from a fresh learner and ended before that gave way. Such weights have the later epoch
// and no outer step; beside trained ones they count as none.
Version SyncerCore::Impl::held_by(const Session& session, FragmentId p) const {
  const auto reported = [&](const Session& one) {
    return one.control == 0 || one.damaged.contains(p) ? Version{} : before_this_life(p, one.adopted[p]);
  };
  const auto trained = [&](const auto& entry) { return entry.second.whole && reported(entry.second).n > 0; };
  const Version held = reported(session);
  return !held.none() && held.n == 0 && std::ranges::any_of(sessions, trained) ? Version{} : held;
}

// One with the newest version. Two syncers may have made a version of that name each: then one of the most numerous.
Session* SyncerCore::Impl::best_holder(FragmentId p) {
  Version newest_held;
  std::map<Digest, std::vector<Session*>> parties;
  for (auto& [id, session] : sessions) {
    if (session.control == 0 || !session.whole || !session.has(p)) continue;
    const Version held = held_by(session, p);
    if (held < newest_held) continue;
    if (std::exchange(newest_held, held) < held) parties.clear();
    parties[held.none() || p >= session.digests.size() ? 0 : session.digests[p]].push_back(&session);
  }
  if (parties.empty()) return nullptr;
  if (newest_held.n == 0 && !slots[p].saved) {  // damaged weights are better than untrained ones
    for (auto& [id, session] : sessions) {
      if (session.whole && session.damaged.contains(p) && session.adopted[p] > newest_held) return &session;
    }
  }
  const auto& [digest, most] = *std::ranges::max_element(parties, {}, [](const auto& party) { return party.second.size(); });
  for (const auto& [other, party] : parties) {
    if (!contradict(digest, other)) continue;
    log(LogLevel::kError,
        fmt::format("fragment {}: {} learner(s) such as '{}' and {} such as '{}' hold different weights as version {}; the former "
                    "count. Has this run had two syncers at a time?", p, most.size(), most.front()->account->learner,
                    party.size(), party.front()->account->learner, to_string(newest_held)));
  }
  return most.front();
}

// An anchor that is no longer what its learner was sent gives way to any other copy of trained weights, however old.
bool SyncerCore::Impl::set_aside_if_damaged(FragmentId p, const Image& image) {
  FragmentSlot& slot = slots[p];
  if (!contradict(slot.init_begin->digest, digest_of(image, slot.image_layout))) return false;
  const auto from = sessions.find(slot.init_from);
  Session* sick = from != sessions.end() && from->second.control != 0 ? &from->second : nullptr;
  if (sick) sick->damaged.insert(p);
  const bool other_copy = slot.saved || std::ranges::any_of(sessions, [&](const auto& entry) {
    const Version held = held_by(entry.second, p);
    return entry.second.whole && (held.n > 0 || held == slot.init_begin->base);
  });
  record(nlohmann::json{{"event", "damaged_anchor"}, {"fragment", p}, {"learner", slot.init_learner},
                        {"version", to_json(slot.init_begin->base)}, {"taken", !other_copy}});
  log(LogLevel::kError, fmt::format("fragment {}: what learner '{}' holds as version {} is not what it was sent; {}. Check the "
                                    "memory of its machine", p, slot.init_learner, to_string(slot.init_begin->base),
                                    other_copy ? "the newest other copy is taken" : "it is taken, as there is no other copy"));
  if (!other_copy) return false;
  if (sick) {  // the damage is in anchor - local too, and would come back as work
    const Verdict verdict{p, 0, 0, DiscardReason::kRefused, true, "its anchor is no longer what it was sent"};
    send(sick->control, MessageType::kVerdict, sick, encode(verdict), p);
  }
  slot.init_from = 0;
  slot.init_job = 0;
  slot.init_begin.reset();
  return true;
}

// A learner with more outer steps, of an epoch no earlier than this syncer's weights, comes from a syncer that this one does not
// descend from. Joining would roll it back. It keeps its weights and tries again, until it finds that syncer or this one has been
// started anew; what is merged here meanwhile changes nothing about that.
bool SyncerCore::Impl::fenced_by(PeerId peer, Incarnation incarnation, const Hello& hello, std::uint32_t fragments) {
  if (!options.keeps_state) return false;  // its epoch is a guess then, which a healthy learner that is late may exceed
  std::string further = fenced.contains(incarnation) ? fenced[incarnation] : "";
  for (FragmentId p = 0; p < fragments && further.empty(); ++p) {
    const FragmentSlot& slot = slots[p];
    const Version held = hello.adopted[p];
    if (!slot.gone_on() || held.epoch < slot.first_epoch || held.n <= slot.state->version.n) continue;
    further = fmt::format("learner '{}' came with version {} of fragment {} when it had {}", hello.learner_id, to_string(held), p,
                          to_string(slot.state->version));
  }
  if (further.empty()) return false;
  if (fenced.size() < kFencedKept) fenced[incarnation] = further;
  const std::string text = fmt::format(
      "the syncer is stale: {}. If the run has another syncer, stop this one. Else start it again while that learner can reach it: "
      "the newest version that it hears of within 3 s goes on, all others are lost. To give up the learner's weights, start the "
      "learner again", further);
  if (now < say_fenced_at) {
    turn_away(peer, kStaleSyncer, text);
  } else {
    say_fenced_at = now + kSayFencedEveryS;
    reject(peer, kStaleSyncer, text);
  }
  return true;
}

}  // namespace diloco
