// lease_once, lease_complete, lease_restart: what shard 0 grants, judged by what it has stored and what the learners have told it since.
#include <fmt/format.h>

#include <algorithm>

#include "diloco/sim/invariants_impl.h"

namespace diloco::sim {
namespace {

constexpr Seconds kLeasesAwaitedS = 30.0;

Positions read_or_held(const LeaseBooks& books) {
  Positions taken = books.read;
  for (const auto& [id, holder] : books.holders) taken |= holder.held;
  return taken;
}

}  // namespace

void ShardInvariants::stores_leases() {
  Impl& at = *impl_;
  if (at.leases.read.none()) return;
  at.stored_leases.read = at.leases.read;
  at.stored_leases.readers = at.leases.readers;
}

std::set<Incarnation> ShardInvariants::connected() const {
  std::set<Incarnation> all;
  for (const auto& [id, session] : impl_->sessions) all.insert(session.life->incarnation);
  return all;
}

void ShardInvariants::leased(Incarnation asker, const std::set<Incarnation>& connected, const LeaseRequest& request,
                             const std::optional<LeaseReply>& reply) {
  Impl& at = *impl_;
  LeaseBooks& books = at.leases;
  const std::string& id = at.life(asker)->id;
  if (reply.has_value() != connected.contains(asker)) {
    return at.fail("lease_complete", id + (reply ? " gets a lease without a session" : " has a session, and its request is refused"));
  }
  if (!reply) {  // A learner without a session can still return its lease.
    const auto returns = [&](const auto& one) { return one.second.incarnation == asker && request.held.none(); };
    if (std::erase_if(books.holders, returns) > 0) books.read |= request.read;
    return;
  }
  if (books.reported.empty()) books.opened_at = at.syncer_now;
  books.reported.insert(id);
  books.readers[asker] = id;
  if (!books.holders.contains(id)) books.awaited = std::max(books.awaited, request.connected);
  books.read |= request.read;
  books.holders[id] = {asker, request.held};
  // The lease of an absent learner stands until the rest of its epoch has been given out.
  const std::size_t open_epoch = lowest_of(~read_or_held(books)) / at.options.leased_samples;
  std::erase_if(books.holders, [&](const auto& one) {
    const auto& [incarnation, held] = one.second;
    return !connected.contains(incarnation) && (held.none() || lowest_of(held) / at.options.leased_samples < open_epoch);
  });

  const Positions taken = read_or_held(books), &granted = reply->granted;
  const auto is_unheard = [&](const auto& one) { return connected.contains(one.first) && !books.reported.contains(one.second); };
  const bool lacks_report = books.reported.size() < books.awaited || std::ranges::any_of(books.readers, is_unheard);
  const bool must_wait = lacks_report && at.syncer_now < books.opened_at + kLeasesAwaitedS;
  const std::size_t first_free = lowest_of(~(taken | granted));
  if ((granted & taken).any()) {
    at.fail("lease_once", fmt::format("{} is granted sample {}, which is read or held", id, lowest_of(granted & taken)));
  } else if (reply->waits != must_wait || (must_wait && granted.any())) {
    at.fail("lease_restart", fmt::format("{} is granted {} samples when {} of {} earlier holders have reported", id, granted.count(),
                                         books.reported.size(), books.awaited));
  } else if (!must_wait && (granted.count() != request.want || (granted >> first_free).any())) {
    at.fail("lease_complete",
            fmt::format("{} wants {} samples and gets {}, while sample {} is free", id, request.want, granted.count(), first_free));
  } else if (reply->read != books.read) {
    at.fail("lease_restart", fmt::format("the record that {} is sent is wrong about sample {}", id, lowest_of(reply->read ^ books.read)));
  }
  books.holders[id].held |= granted;
}

}  // namespace diloco::sim
