#include "diloco/core/syncer/leases.h"

#include <fmt/format.h>

#include <algorithm>
#include <utility>

#include "diloco/core/admission.h"
#include "diloco/core/syncer/permissions.h"

namespace diloco::syncer_core {

namespace {

constexpr std::size_t kMostDatasets = 16;
constexpr Seconds kHoldersAwaitedS = 30.0;

LeaseGrant lease_refusal(std::string why) { return {LeaseGrant::Outcome::kRefused, std::move(why)}; }

}  // namespace

void Leases::on_request(const FrameEvent& frame) { send(frame.peer, MessageType::kLeaseReply, nullptr, encode(answer(frame))); }

LeaseGrant Leases::answer(const FrameEvent& frame) {
  std::string why;
  const auto request = decode_lease(frame.payload, &why);
  if (!request) return lease_refusal(why + "; expected a request within the protocol's limits, so use the syncer's version of diloco");
  const Session* session = sessions_.of_incarnation(frame.header.incarnation);
  if (!session || !may_be(frame.admitted_as, session->account->learner)) {
    take_last_report(*request, frame);
    return {LeaseGrant::Outcome::kNotConnected, "only a learner that is connected may lease data, with its own key"};
  }
  const Standing standing = standing_of(*request, frame);
  why = agree_on_dataset(*request, standing);
  return why.empty() ? grant(*request, *session->account, standing) : lease_refusal(why);
}

// Learners that are away keep their leases for a while, so a small run has more holders than learners.
std::size_t Leases::most_holders() const { return std::max<std::size_t>(4096, settings().max_learners); }

Leases::Standing Leases::standing_of(const Lease& request, const FrameEvent& frame) const {
  const Life* life = ledger_.life_of(frame.header.incarnation);
  return {may(party_of(frame, options()), Right::kDefineData), life && life->survivor && request.connected > 0};
}

bool Leases::is_early(const Dataset& dataset) const { return now() < dataset.opened_at + kHoldersAwaitedS; }

// A learner with the wrong dataset may be the first to ask. It must drive out neither the first site nor those who were in the run.
// Returns why the request is refused, or "".
std::string Leases::agree_on_dataset(const Lease& request, Standing standing) {
  if (const auto found = datasets_.find(request.name); found != datasets_.end()) {
    Dataset& known = found->second;
    if (known.key == request.dataset) {
      known.vouched = std::max(known.vouched, standing);
      return {};
    }
    if (Standing{standing.local, standing.survivor && is_early(known)} <= known.vouched) {
      return fmt::format(
          "expected the run's dataset of {} samples with {}, got {} samples with {}. Give all learners the same dataset, seed "
          "and shuffle, or give a second dataset its own name=",
          known.key.samples, known.key.order, request.dataset.samples, request.dataset.order);
    }
  } else {
    // Invited sites cannot use up the names of the first site.
    const auto counts = [&](const auto& one) { return one.second.vouched.local || !standing.local; };
    if (std::cmp_greater_equal(std::ranges::count_if(datasets_, counts), kMostDatasets)) {
      return fmt::format("expected at most {} leased datasets in a run, got one more; concatenate some", kMostDatasets);
    }
  }
  RunProgress trained;
  for (const auto& [incarnation, row] : ledger_.trained()) trained.add(row.tokens);
  Dataset& dataset = datasets_[request.name] = Dataset();
  dataset.key = request.dataset;
  dataset.vouched = standing;
  dataset.opened_at = now();
  dataset.read = ReadRecord(trained.tokens);
  return {};
}

LeaseGrant Leases::grant(const Lease& request, const Account& account, Standing standing) {
  Dataset& dataset = datasets_.at(request.name);
  if (!dataset.holders.contains(account.learner)) {
    if (dataset.holders.size() == most_holders()) {
      std::erase_if(dataset.holders, [&](const auto& one) { return !sessions_.of_incarnation(one.second.incarnation); });
    }
    if (dataset.holders.size() == most_holders()) {
      return lease_refusal(fmt::format("expected at most {} learners with leases, got one more; use fixed shares", most_holders()));
    }
    dataset.awaited = std::max(dataset.awaited, request.connected);
    if (dataset.arrived.size() < most_holders()) dataset.arrived.insert(account.learner);
  }
  LeaseGrant reply;
  reply.overrules = !dataset.read.take(request, standing.is_witness(), is_early(dataset));
  dataset.holders[account.learner] = {account.incarnation, SampleSpans(request.held)};  // This frees what it held before.
  release_absent(dataset);

  // After a restart, the lowest positions that seem free are those that the learners who have not reported yet were reading.
  reply.waits = dataset.arrived.size() < dataset.awaited && is_early(dataset);
  SampleSpans taken = dataset.taken(), granted = taken.lowest_missing(reply.waits ? 0 : request.want);
  granted.keep_lowest(kMostHeldSpans);
  taken.keep_lowest(kMostReadSpans);
  dataset.holders.at(account.learner).held.add(granted);
  reply.granted = granted.edges();
  reply.read = dataset.read.all().edges();
  reply.taken = taken.edges();
  for (const auto& [learner, holder] : dataset.holders) {
    reply.learners.push_back(learner);
    if (sessions_.of_incarnation(holder.incarnation)) ++reply.connected;
  }
  return reply;
}

// A learner that is only cut off goes on reading its lease, so the lease stands until the rest of its epoch has been given out.
void Leases::release_absent(Dataset& dataset) const {
  const std::uint64_t open_epoch = dataset.taken().lowest_missing(1).first() / dataset.key.samples;
  std::erase_if(dataset.holders, [&](const auto& one) {
    const Holder& holder = one.second;
    return (holder.held.empty() || holder.held.first() / dataset.key.samples < open_epoch) && !sessions_.of_incarnation(holder.incarnation);
  });
}

// A learner returns the rest of its lease after it has closed its session.
void Leases::take_last_report(const Lease& request, const FrameEvent& frame) {
  const auto found = datasets_.find(request.name);
  if (found == datasets_.end() || !request.held.empty()) return;
  Dataset& dataset = found->second;
  if (dataset.key != request.dataset) return;
  const auto is_sender = [&](const auto& one) {
    return one.second.incarnation == frame.header.incarnation && may_be(frame.admitted_as, one.first);
  };
  if (std::erase_if(dataset.holders, is_sender) == 0) return;
  dataset.read.take(request, standing_of(request, frame).is_witness(), is_early(dataset));
}

SampleSpans Leases::Dataset::taken() const {
  SampleSpans all = read.all();
  for (const auto& [learner, holder] : holders) all.add(holder.held);
  return all;
}

}  // namespace diloco::syncer_core
