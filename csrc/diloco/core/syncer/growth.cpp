#include "diloco/core/syncer/growth.h"

#include <fmt/format.h>

#include <algorithm>
#include <string_view>
#include <unordered_map>
#include <unordered_set>
#include <utility>

#include "diloco/base/amounts.h"
#include "diloco/fragment/buffers.h"

namespace diloco::syncer_core {

namespace {

std::string names_of(const std::vector<TensorSpec>& tensors) {
  std::vector<std::string> names;
  names.reserve(tensors.size());
  for (const TensorSpec& tensor : tensors) names.push_back(tensor.name);
  return name_list(names);
}

}  // namespace

// How far the learner's model is the run's.
Growth::Fit Growth::fit(const Hello& hello) const {
  Fit fit;
  std::unordered_map<std::string_view, const TensorSpec*> theirs;
  for (const TensorSpec& tensor : hello.layout.tensors) theirs.emplace(tensor.name, &tensor);
  Layout run, own;  // the run's first tensors, and what the learner has under their names
  for (const auto& extent : fragments_.extents()) {
    for (std::size_t i = run.tensors.size(); i < extent.tensors; ++i) {
      run.tensors.push_back(fragments_.layout()->tensors[i]);
      if (const auto same = theirs.find(run.tensors.back().name); same != theirs.end()) own.tensors.push_back(*same->second);
    }
    if (!first_difference(own, run).empty()) break;
    fit.tensors = extent.tensors;
    fit.fragments = extent.fragments;
  }
  std::unordered_set<std::string_view> known;
  for (std::size_t i = 0; i < fit.tensors; ++i) known.insert(fragments_.layout()->tensors[i].name);
  std::size_t begin = 0, end = 0;
  for (std::size_t stage = 0; stage <= hello.grown_from.size() && fit.beyond.empty(); ++stage) {
    begin = std::exchange(end, stage < hello.grown_from.size() ? hello.grown_from[stage] : hello.layout.tensors.size());
    for (std::size_t i = begin; i < end; ++i) {
      const TensorSpec& tensor = hello.layout.tensors[i];
      if (!tensor.buffer && !known.contains(tensor.name)) fit.beyond.push_back(tensor);
    }
  }
  // What it began with must be in the run; what it added later need not.
  const bool may_add = begin > 0 && options().shards == 1 && hello.ranks == 1;
  if (fit.tensors == 0 || (!fit.beyond.empty() && !may_add)) {
    fit.difference = first_difference(without_other_buffers(hello.layout, *fragments_.layout()), *fragments_.layout());
  }
  std::sort(fit.beyond.begin(), fit.beyond.end(), [](const TensorSpec& a, const TensorSpec& b) { return a.name < b.name; });
  return fit;
}

// Whether it would fit if it had the run's buffers. Such a learner can join again with stand-ins for them.
bool Growth::fits_but_for_buffers(Hello hello) const {
  std::unordered_set<std::string> names;
  for (const TensorSpec& tensor : hello.layout.tensors) names.insert(tensor.name);
  for (const TensorSpec& tensor : fragments_.layout()->tensors) {
    if (tensor.buffer && !names.contains(tensor.name)) hello.layout.tensors.push_back(tensor);
  }
  return fit(hello).difference.empty();
}

// How many of the fragments that HELLO reports on are the run's: none, if they are those of another plan. A learner may know
// fewer (the run has grown) or more (the syncer came back without state, and has not grown again yet).
std::uint32_t Growth::known_fragments(const Hello& hello, const Fit& fit) const {
  const auto reported = static_cast<std::uint32_t>(hello.adopted.size());
  if (reported > fit.fragments) return hello.grown_from.empty() ? 0 : fit.fragments;
  const bool stage = std::any_of(fragments_.extents().begin(), fragments_.extents().end(),
                                 [&](const auto& extent) { return extent.fragments == reported; });
  return stage ? reported : 0;
}

void Growth::say_fit(const std::string& learner, const Fit& fit) {
  const bool behind = fit.fragments < fragments_.plan().size();
  if (behind) {
    const std::vector<TensorSpec> rest(fragments_.layout()->tensors.begin() + static_cast<std::ptrdiff_t>(fit.tensors),
                                       fragments_.layout()->tensors.end());
    log(LogLevel::kWarning, "parameters-missing",
        fmt::format("learner '{}' does not have {}, added to the run while it trained: it takes part in {} "
                    "of {} fragments until it adds the same",
                    learner, names_of(rest), fit.fragments, fragments_.plan().size()));
  }
  if (fit.beyond.empty()) return;
  log(LogLevel::kWarning, "parameters-local",
      fmt::format("learner '{}' has added {}, which the run does not have{}: trained by this learner alone{}", learner,
                  names_of(fit.beyond), behind ? " (others were added to it)" : "", behind ? "" : " until another one adds the same"));
}

// The sessions that brought it about are told so by their next WELCOME, `greeted` by the one that is being made.
bool Growth::grow_if_agreed(SessionId greeted) {
  for (Session& session : sessions_.live()) {
    if (session.beyond.empty() || session.fragments() < fragments_.plan().size()) continue;
    std::vector<SessionId> agreed;
    for (const auto& [other, one] : sessions_.all()) {
      if (one.control != 0 && one.fragments() == fragments_.plan().size() && one.beyond == session.beyond) agreed.push_back(other);
    }
    const bool was_in_the_run =
        std::any_of(agreed.begin(), agreed.end(), [this](SessionId one) { return sessions_.at(one).beyond_adopted; });
    if (agreed.size() < 2 && !was_in_the_run && !alone(session)) continue;
    const std::vector<TensorSpec> tensors = session.beyond;
    const bool taken = grow(tensors);
    for (const SessionId one : agreed) {
      sessions_.at(one).beyond.clear();
      if (!taken || one == greeted) continue;
      send(sessions_.at(one).control, MessageType::kRehello, &sessions_.at(one), {});
      evictions_.end_session(one, "the run has grown", true);
    }
    return taken;
  }
  return false;
}

// Nobody else is here, or has been lately: who is only reconnecting has a say.
bool Growth::alone(const Session& session) const {
  constexpr Seconds kLatelyS = 60.0;
  if (epoch() > 1 && context().uptime() < kLatelyS) return false;  // those of an earlier incarnation may be on their way
  return std::ranges::none_of(ledger_.accounts(), [&](const auto& entry) {
    const Account& other = entry.second;
    return other.learner != session.account->learner && !ledger_.is_superseded(entry.first) && !other.tombstoned &&
           now() < other.last_contact + kLatelyS;
  });
}

// False if its rounds could not end in the memory there is.
bool Growth::grow(const std::vector<TensorSpec>& tensors) {
  const auto before = fragments_.model();
  fragments_.append(tensors);
  // Rounds of what was added may stay open while too few are here that have it: the others need their memory beside it.
  std::uint64_t needed = settings().min_quorum * fragments_.largest_contribution();
  for (FragmentId p = fragments_.plan().cycle(); p < fragments_.plan().size(); ++p) {
    needed += settings().min_quorum * fragments_[p].contribution.bytes;
  }
  auto text = memory_.shortage(sessions_.live_count());
  if (text.empty() && needed > options().payload_memory_bytes) {
    text = fmt::format("it needs {} bytes for contributions, payload_memory_bytes are {}", needed, options().payload_memory_bytes);
  }
  if (!text.empty()) {
    log(LogLevel::kError, "growth-refused", fmt::format("the run cannot take {}: {}", names_of(tensors), text));
    fragments_.take_model(*before);
    return false;
  }
  Clock clock = 0;  // It is the largest of all accounts, because a restarted learner may not have reported yet.
  for (const auto& [id, session] : sessions_.all()) clock = std::max(clock, session.pace.clock());
  for (const auto& [incarnation, account] : ledger_.accounts()) clock = std::max(clock, account.clock);
  ledger_.fit_to_plan();
  for (FragmentId p = before->plan.size(); p < fragments_.plan().size(); ++p) {
    fragments_[p].clock = clock;  // its first weights take everybody there
    fragments_[p].due = fragments_.next_due_clock(p, clock);
  }
  for (auto& [id, session] : sessions_.all()) sessions_.fit_to_plan(session);
  log(LogLevel::kInfo, fmt::format("the run has grown by {}, in {}", names_of(tensors),
                                   count_text(fragments_.plan().size() - before->plan.size(), "fragment")));
  fragments_.announce_layout();
  return true;
}

}  // namespace diloco::syncer_core
