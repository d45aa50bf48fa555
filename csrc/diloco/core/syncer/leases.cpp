#include "diloco/core/syncer/leases.h"

#include <fmt/format.h>

#include <algorithm>
#include <nlohmann/json.hpp>
#include <numeric>
#include <utility>

#include "diloco/core/admission.h"
#include "diloco/core/syncer/permissions.h"

namespace diloco::syncer_core {

namespace {

constexpr std::size_t kMostLeasedNames = 16, kMostDatasets = 1024;
constexpr std::size_t kMostStateBytes = std::size_t{32} << 20, kMostStateBytesOfReply = std::size_t{2} << 20;
constexpr Seconds kHoldersAwaitedS = 30.0;

LeaseGrant lease_refusal(std::string why) { return {LeaseGrant::Outcome::kRefused, std::move(why)}; }

std::string dataset_text(const DatasetKey& key) {
  if (key.kind == DatasetKind::kIndexed) return fmt::format("{} samples with {}", key.samples, key.order);
  return fmt::format("a stream with {}", key.order);
}

std::string dataset_difference(const DataRecord& known, const Lease& request) {
  const char* const otherwise = "or give data that differ by design their own name=";
  if (known.key == request.dataset) {
    return fmt::format(
        "expected the samples of the run's dataset, got samples with other contents. Give all learners the same files, tokenizer "
        "and preprocessing, {}",
        otherwise);
  }
  return fmt::format("expected the run's dataset of {}, got {}. Give all learners the same dataset, seed and shuffle, {}",
                     dataset_text(known.key), dataset_text(request.dataset), otherwise);
}

// A share of a stream may be a range of files, so only equal counts are known to divide it.
bool shares_overlap(DatasetKind kind, std::uint64_t a, std::uint64_t b) {
  if (kind != DatasetKind::kIndexed && shares_of(a) != shares_of(b)) return true;
  const std::uint64_t period = std::gcd(shares_of(a), shares_of(b));
  return index_of_share(a) % period == index_of_share(b) % period;
}

// Without its state a mark is only slower to reach.
void limit_marks(std::vector<Mark>& marks) {
  marks.resize(std::min(marks.size(), kMostMarks));
  std::size_t bytes = 0;
  for (Mark& mark : marks) {
    bytes += mark.state.size();
    if (bytes > kMostStateBytesOfReply) mark.state.clear();
  }
}

}  // namespace

void Leases::on_request(const FrameEvent& frame) {
  LeaseGrant reply = answer(frame);
  reply.sync_every = settings().sync_every;
  limit_marks(reply.marks);
  send(frame.peer, MessageType::kLeaseReply, nullptr, encode(reply));
}

void Leases::take_up(const std::string& stored) {
  for (DataRecord& record : decode_data_records(stored)) {
    Dataset& dataset = datasets_.emplace_back();
    dataset.vouched.local = record.local;
    static_cast<DataRecord&>(dataset) = std::move(record);
  }
}

void Leases::add_to(nlohmann::json& status) const {
  if (options().shard != 0) return;
  status["data"] = nlohmann::json::array();
  for (const DataRecord* record : begun()) status["data"].push_back(record->to_json(false));
}

std::vector<const DataRecord*> Leases::begun() const {
  std::vector<const DataRecord*> records;
  for (const Dataset& dataset : datasets_) {
    if (dataset.is_begun()) records.push_back(&dataset);
  }
  return records;
}

LeaseGrant Leases::answer(const FrameEvent& frame) {
  std::string why;
  const auto request = decode_lease(frame.payload, &why);
  if (!request) return lease_refusal(why + "; expected a request within the protocol's limits, so use the syncer's version of diloco");
  const Session* session = sessions_.of_incarnation(frame.header.incarnation);
  if (!session || !may_be(frame.admitted_as, session->account->learner)) {
    take_last_report(*request, frame);
    return {LeaseGrant::Outcome::kNotConnected, "only a learner that is connected may lease data, with its own key"};
  }
  if (request->recalls) return recall(*request, session->account->learner);
  if (request->share != 0) return follow_share(*request, *session);
  const Standing standing = standing_of(*request, frame);
  why = make_way(*request, session->account->learner, standing);
  return why.empty() ? grant(*request, *session->account, standing) : lease_refusal(why);
}

// Learners that are away keep their leases for a while, so a small run has more holders than learners.
std::size_t Leases::most_holders() const { return std::max<std::size_t>(4096, settings().max_learners); }

Leases::Standing Leases::standing_of(const Lease& request, const FrameEvent& frame) const {
  const Life* life = ledger_.life_of(frame.header.incarnation);
  return {may(party_of(frame, options()), Right::kDefineData), life && life->survivor && request.connected > 0};
}

bool Leases::is_early(const Dataset& dataset) const { return now() < dataset.opened_at.value_or(now()) + kHoldersAwaitedS; }

// A request without digests may fit several records, of which the leased or the newest one counts.
Leases::Dataset* Leases::find(const Lease& request) {
  Dataset* found = nullptr;
  for (Dataset& dataset : datasets_) {
    if (dataset.is_of(request) && (!found || !found->leased)) found = &dataset;
  }
  return found;
}

Leases::Dataset& Leases::find_or_add(const Lease& request) {
  if (Dataset* found = find(request)) {
    if (found->digests.empty()) found->digests = request.digests;
    return *found;
  }
  if (datasets_.size() >= kMostDatasets) {
    datasets_.erase(std::ranges::min_element(datasets_, {}, [](const Dataset& one) { return std::pair(one.leased, one.local); }));
  }
  RunProgress trained;  // The tokens of a run without a record are all that tells how far it has read.
  if (begun().empty()) {
    for (const auto& [incarnation, row] : ledger_.trained()) trained.add(row.tokens);
  }
  Dataset& dataset = datasets_.emplace_back();
  dataset.name = request.name;
  dataset.key = request.dataset;
  dataset.digests = request.digests;
  dataset.read = ReadRecord(trained.tokens);
  return dataset;
}

bool Leases::has_room_for_states(const Lease& request) const {
  if (std::ranges::all_of(request.marks, [](const Mark& mark) { return mark.state.empty(); })) return true;
  std::size_t bytes = 0;
  for (const Dataset& dataset : datasets_) bytes += dataset.state_bytes();
  return bytes < kMostStateBytes;
}

LeaseGrant Leases::recall(const Lease& request, const std::string& learner) {
  const Dataset* dataset = find(request);
  const auto is_own = [&](const auto& place) { return place.second.learner == learner; };
  LeaseGrant reply;
  reply.other_data = std::ranges::any_of(begun(), [&](const DataRecord* other) {
    return other != dataset && (other->leased || other->places.empty() || std::ranges::any_of(other->places, is_own));
  });
  if (!dataset) return reply;
  reply.read = dataset->read.all().edges();
  for (const auto& [key, mark] : dataset->places) {
    reply.marks.push_back(mark);
    if (mark.at != request.share) reply.marks.back().state.clear();
  }
  for (const auto& [file, mark] : dataset->files) reply.marks.push_back({file, 0, mark.taken, "", ""});
  return reply;
}

// Of two learners whose shares overlap, the one that connects later finds the other. The reply names it.
LeaseGrant Leases::follow_share(const Lease& request, const Session& session) {
  Dataset& dataset = find_or_add(request);
  const std::string& learner = session.account->learner;
  dataset.take_marks(request, learner, has_room_for_states(request));
  if (dataset.share_readers.size() >= most_holders()) dataset.share_readers.clear();
  ShareReader& own = dataset.share_readers[learner];
  LeaseGrant reply;
  if (own.session == session.id && own.share == request.share) return reply;
  own = {session.account->incarnation, request.share, session.id};
  // Learners that each read all of their dataset may have different ones whose digests cannot show that.
  if (shares_of(request.share) == 1 && (request.digests.empty() || std::ranges::count(request.digests, 0U) > 0)) return reply;
  for (const auto& [id, other] : dataset.share_readers) {
    if (id == learner || !shares_overlap(dataset.key.kind, own.share, other.share) || !sessions_.find_live(other.session)) continue;
    log(LogLevel::kWarning, "shares-overlap",
        fmt::format("learner '{}' has share ({}, {}) and learner '{}' has share ({}, {}) of one dataset, so they train on the same "
                    "samples. Give all learners one count and each its own index, or share=\"lease\"",
                    id, index_of_share(other.share), shares_of(other.share), learner, index_of_share(own.share), shares_of(own.share)));
    reply.learners = {id};
    break;
  }
  return reply;
}

// Other data under a known name are a new stage if nobody else holds the old data. A learner with the wrong dataset may be the first to
// ask, so it must drive out neither the first site nor those who were in the run. Returns why the request is refused, or "".
std::string Leases::make_way(const Lease& request, const std::string& learner, Standing standing) {
  const auto known = std::ranges::find_if(datasets_, [&](const Dataset& one) { return one.leased && one.name == request.name; });
  if (known == datasets_.end()) {
    // Invited sites cannot use up the names of the first site.
    const auto counts = [&](const Dataset& one) { return one.leased && (one.local || !standing.local); };
    if (std::cmp_less(std::ranges::count_if(datasets_, counts), kMostLeasedNames)) return {};
    return fmt::format("expected at most {} leased datasets in a run, got one more; concatenate some", kMostLeasedNames);
  }
  if (known->is_of(request)) return {};
  const bool outranks = Standing{standing.local, standing.survivor && is_early(*known)} > known->vouched;
  const auto is_idle = [&](const auto& one) {
    return one.first == learner || (one.second.held.empty() && !sessions_.of_incarnation(one.second.incarnation));
  };
  const bool is_decided = known->local && known->opened_at && !standing.local;  // At a new stage, another site may start sooner.
  if (!outranks && (is_decided || !std::ranges::all_of(known->holders, is_idle))) {
    return dataset_difference(*known, request);
  }
  known->leased = false;
  known->holders.clear();
  return {};
}

LeaseGrant Leases::grant(const Lease& request, const Account& account, Standing standing) {
  Dataset& dataset = find_or_add(request);
  dataset.vouched = std::exchange(dataset.leased, true) ? std::max(dataset.vouched, standing) : standing;
  dataset.local = dataset.vouched.local;
  if (!dataset.opened_at) dataset.opened_at = now();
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
  dataset.take_marks(request, account.learner, has_room_for_states(request));
  release_absent(dataset);
  if (dataset.key.kind == DatasetKind::kFiles) {
    SampleSpans& held = dataset.holders.at(account.learner).held;
    SampleSpans lost = held.without(held.without(held_by_others(dataset, account.learner)));
    lost.keep_lowest(kMostHeldSpans);
    held = held.without(lost);
    reply.lost = lost.edges();
  }

  // After a restart, the lowest positions that seem free are those that the learners who have not reported yet were reading.
  reply.waits = dataset.arrived.size() < dataset.awaited && is_early(dataset);
  SampleSpans taken = dataset.taken();
  taken.add(0, request.from);
  SampleSpans granted = taken.lowest_missing(reply.waits ? 0 : request.want);
  granted.keep_lowest(kMostHeldSpans);
  taken.keep_lowest(kMostReadSpans);
  dataset.holders.at(account.learner).held.add(granted);
  reply.granted = granted.edges();
  reply.read = dataset.read.all().edges();
  reply.taken = taken.edges();
  for (const auto& [file, mark] : dataset.files) {
    if (granted.contains(file)) reply.marks.push_back(mark);
  }
  for (const auto& [learner, holder] : dataset.holders) {
    reply.learners.push_back(learner);
    if (sessions_.of_incarnation(holder.incarnation)) ++reply.connected;
  }
  return reply;
}

// A file takes long to read, so two learners that have come to hold it during an outage must not both go on.
SampleSpans Leases::held_by_others(const Dataset& dataset, const std::string& learner) const {
  std::set<Incarnation> connected;
  for (const Session& session : sessions_.live()) connected.insert(session.account->incarnation);
  SampleSpans all;
  for (const auto& [id, holder] : dataset.holders) {
    if (id != learner && connected.contains(holder.incarnation)) all.add(holder.held);
  }
  return all;
}

// A learner that is only cut off goes on reading its lease, so the lease stands until the rest of its epoch has been given out.
void Leases::release_absent(Dataset& dataset) const {
  const std::uint64_t open_epoch = dataset.taken().lowest_missing(1).first() / dataset.key.samples;
  std::erase_if(dataset.holders, [&](const auto& one) {
    const Holder& holder = one.second;
    return (holder.held.empty() || holder.held.first() / dataset.key.samples < open_epoch) && !sessions_.of_incarnation(holder.incarnation);
  });
}

// A learner may return the rest of its lease after its session has ended.
void Leases::take_last_report(const Lease& request, const FrameEvent& frame) {
  Dataset* dataset = find(request);
  const Life* life = ledger_.life_of(frame.header.incarnation);
  if (!dataset || !life || !request.held.empty() || request.recalls) return;
  const auto is_sender = [&](const auto& one) {
    return one.second.incarnation == frame.header.incarnation && may_be(frame.admitted_as, one.first);
  };
  if ((request.share == 0 ? std::erase_if(dataset->holders, is_sender) : std::erase_if(dataset->share_readers, is_sender)) == 0) return;
  if (request.share == 0) dataset->read.take(request, standing_of(request, frame).is_witness(), is_early(*dataset));
  dataset->take_marks(request, life->learner, has_room_for_states(request));
}

SampleSpans Leases::Dataset::taken() const {
  SampleSpans all = read.all();
  for (const auto& [learner, holder] : holders) all.add(holder.held);
  return all;
}

}  // namespace diloco::syncer_core
