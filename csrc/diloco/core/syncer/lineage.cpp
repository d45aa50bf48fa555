#include "diloco/core/syncer/lineage.h"

#include <fmt/format.h>

#include <algorithm>

namespace diloco::syncer_core {

bool Lineage::fenced_by(PeerId peer, Incarnation incarnation, const Hello& hello, std::uint32_t fragments) {
  constexpr Seconds kSayEveryS = 30.0;
  constexpr std::size_t kKept = 4096;
  const auto before = fenced_.extract(incarnation);
  const auto fence =
      before && before.mapped().further ? before.mapped() : fence_for(incarnation, hello, std::span(hello.adopted).first(fragments));
  if (!fence) return false;
  if (fenced_.size() < kKept) fenced_[incarnation] = *fence;
  const std::string text = fmt::format(
      "the syncer is stale: {}. If the run has another syncer, stop this one, and if not, {}", fence->finding,
      fence->further && !is_unrelated(hello)
          ? "start it again while that learner can reach it: the newest version that it hears of within 3 s is kept, and all others are "
            "lost"
          : "stop the learners that it has admitted, and start it again without its stored state: it then takes that learner's weights");
  if (now() < say_fenced_at_) {
    turn_away(peer, kStaleSyncer, text);
  } else {
    say_fenced_at_ = now() + kSayEveryS;
    reject(peer, kStaleSyncer, text);
  }
  return true;
}

void Lineage::descends_from(const MergedTable& merged) {
  for (const auto& [incarnation, to] : merged) ancestors_.insert(incarnation);
}

std::optional<Lineage::Fence> Lineage::fence_for(Incarnation incarnation, const Hello& hello, std::span<const Version> held) const {
  const bool unrelated = is_unrelated(hello), known = ledger_.entry_of(incarnation) != nullptr;
  const bool began_untrained = std::ranges::all_of(fragments_, [](const FragmentSlot& slot) { return slot.origin.n == 0; });
  for (FragmentId p = 0; p < held.size(); ++p) {
    if (!fragments_.owns(p) || held[p].n == 0) continue;
    const FragmentSlot& slot = fragments_[p];
    const auto came = [&](const std::string& when) {
      return fmt::format("learner '{}' came with version {} of fragment {} when {}", hello.learner_id, to_string(held[p]), p, when);
    };
    if (!slot.state || slot.gives_way_to(held[p])) {
      if (unrelated && has_rival(p, held[p])) return Fence{came("it was recovering the weights of another run")};
      continue;
    }
    if (is_further(slot, held[p])) return Fence{came("it had " + to_string(slot.version())), true};
    if (known && held[p].epoch >= slot.first_epoch && held[p] <= slot.version()) continue;  // It was sent that version here.
    if (began_untrained || slot.origin.none()) return Fence{came("it had begun anew from untrained weights")};
    if (unrelated) return Fence{came("it had the weights of another run")};
  }
  return std::nullopt;
}

// A learner with more outer steps, of an epoch no earlier than this syncer's weights, comes from a syncer that this one does not
// descend from. Without a state directory the epoch is a guess, which a healthy learner that is late may exceed.
bool Lineage::is_further(const FragmentSlot& slot, const Version& held) const {
  return options().keeps_state && held.epoch >= slot.first_epoch && held.n > slot.version().n;
}

// Stored weights count only until a learner with trained ones is here, which is related to them or replaces them.
bool Lineage::is_unrelated(const Hello& hello) const {
  std::set<Incarnation> theirs(hello.contributors.begin(), hello.contributors.end());
  std::erase_if(theirs, is_retired_row);
  const auto merged_here = [this](Incarnation one) {
    const LedgerEntry* entry = ledger_.entry_of(one);
    return ancestors_.contains(one) || (entry && entry->merged_tokens > 0);
  };
  if (theirs.empty() || std::ranges::any_of(theirs, merged_here)) return false;
  const auto is_theirs = [&](Incarnation one) { return theirs.contains(one); };
  bool holders = false;
  for (const Session& session : sessions_.live()) {
    if (std::ranges::any_of(session.contributors, is_theirs)) return false;
    holders = holders || !session.contributors.empty();
  }
  return holders || std::ranges::none_of(fragments_, [&](const FragmentSlot& slot) {
           return slot.saved && std::ranges::any_of(slot.saved->merged, is_theirs, &MergedTable::value_type::first);
         });
}

// Whether other trained weights are at hand for a fragment that has none yet. Stored ones yield only to more outer steps.
bool Lineage::has_rival(FragmentId p, const Version& held) const {
  const FragmentSlot& slot = fragments_[p];
  if (const Version stored = slot.saved ? slot.saved->state->version : Version{}; stored.n > 0) {
    // The weights that a site has taken over name no contributor, so the learner's may descend from them.
    const bool nameless = std::ranges::all_of(slot.saved->merged, is_retired_row, &MergedTable::value_type::first);
    if (held < stored || held.n < stored.n || (held.n == stored.n && !nameless)) return true;
  } else if (const MergedTable* arrived = slot.init.merged(); arrived && !arrived->empty()) {
    return true;
  }
  return std::ranges::any_of(sessions_.live(), [](const Session& session) { return !session.contributors.empty(); });
}

}  // namespace diloco::syncer_core
