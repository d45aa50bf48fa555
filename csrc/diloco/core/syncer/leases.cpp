#include "diloco/core/syncer/leases.h"

#include <fmt/format.h>

#include <algorithm>
#include <nlohmann/json.hpp>
#include <numeric>
#include <utility>

#include "diloco/base/errors.h"
#include "diloco/core/admission.h"
#include "diloco/core/syncer/permissions.h"

namespace diloco::syncer_core {

namespace {

constexpr std::size_t kMostLeasedNames = 16, kMostDatasets = 1024, kCheckedFiles = 8;
constexpr int kDataFormat = 1;
constexpr std::size_t kMostStateBytes = std::size_t{32} << 20, kMostStateBytesOfReply = std::size_t{2} << 20;
constexpr Seconds kHoldersAwaitedS = 30.0, kRecountEveryS = 1.0;

LeaseGrant lease_refusal(std::string why) { return {LeaseGrant::Outcome::kRefused, std::move(why)}; }

std::string dataset_text(const DatasetKey& key) {
  const std::string origin = key.origin.samples == 0 ? "" : fmt::format(", after {} samples of a checkpoint", key.origin.samples);
  if (key.kind == DatasetKind::kIndexed) return fmt::format("{} samples with {}{}", key.samples, key.order, origin);
  return fmt::format("a stream with {}{}", key.order, origin);
}

std::string dataset_difference(const DataRecord& known, const Lease& request) {
  if (known.key == request.dataset) {
    return "expected the samples of the run's dataset, got samples with other contents. Give all learners the same files, tokenizer "
           "and preprocessing";
  }
  return fmt::format("expected the run's dataset of {}, got {}. Give all learners the same dataset, seed and shuffle",
                     dataset_text(known.key), dataset_text(request.dataset));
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

// Returns the lowest free positions that the request wants, with the rest of their last unit.
SampleSpans portion_for(const Lease& request, const SampleSpans& taken) {
  SampleSpans portion = taken.lowest_missing(request.want);
  if (portion.empty()) return portion;
  const std::uint64_t end = portion.edges().back(), place = end % request.dataset.samples;
  const std::uint64_t rest = (request.phase + request.unit - (place % request.unit)) % request.unit;
  if (place > 0) portion.add(end, end + std::min(rest, request.dataset.samples - place));
  return portion.without(taken).without(SampleSpans({request.until, kLastPosition}));
}

// Returns the run's decree, after the request's has had its turn.
Decree settle_decree(Decree& of_run, const Decree& asked) {
  if (!asked.text.empty() && asked.version > of_run.version) of_run = asked;
  const bool is_overruled = !asked.text.empty() && asked.text != of_run.text;
  return of_run.version > asked.version || is_overruled ? of_run : Decree{of_run.version};
}

}  // namespace

void Leases::on_request(const FrameEvent& frame) {
  LeaseGrant reply = answer(frame);
  reply.sync_every = settings().sync_every;
  limit_marks(reply.marks);
  send(frame.peer, MessageType::kLeaseReply, nullptr, encode(reply));
}

std::string Leases::stored() const {
  auto all = nlohmann::json::object();
  write_offs_.store_in(all, budget_.ended() || context().shutdown_at());
  if (!context().rule_state().empty()) all["rule"] = nlohmann::json::parse(context().rule_state());
  if (all.empty() && begun().empty()) return {};
  all["format"] = kDataFormat;
  all["datasets"] = nlohmann::json::array();
  for (const DataRecord* record : begun()) all["datasets"].push_back(record->to_json(true));
  return all.dump();
}

void Leases::take_up(const SavedRun& run) {
  later_ = run.later;
  std::ranges::sort(later_, std::greater(), &LaterRecords::versions);
  take_records(run.data, false);
}

void Leases::catch_up() {
  if (later_.empty() || fragments_.without_weights() > 0) return;
  const std::vector<LaterRecords> later = std::exchange(later_, {});
  const auto best = std::ranges::find_if(later, [this](const LaterRecords& records) { return fits(records); });
  if (best != later.end()) take_records(best->data, true);
}

bool Leases::fits(const LaterRecords& records) const {
  if (records.versions.size() != fragments_.size()) return false;
  for (FragmentId p = 0; p < fragments_.size(); ++p) {
    if (fragments_[p].origin.epoch != records.versions[p].epoch || fragments_[p].origin.n < records.versions[p].n) return false;
  }
  return true;
}

// What the learners have said before is forgotten, and they repeat it as after any restart.
void Leases::take_records(const std::string& stored, bool is_later) {
  if (stored.empty()) return;
  datasets_.clear();
  try {
    auto all = nlohmann::json::parse(stored);
    if (all.at("format") != kDataFormat) throw ConfigError(fmt::format("expected format {}, got {}", kDataFormat, all.at("format").dump()));
    if (is_later) all.erase("retired");  // The ledger has the incarnations of the stored weights.
    write_offs_.take_up(all);
    if (options().shard != 0) return;
    for (const auto& row : all.at("datasets")) {
      Dataset& dataset = datasets_.emplace_back();
      static_cast<DataRecord&>(dataset) = DataRecord::from_json(row);
      dataset.vouched.local = dataset.local;
    }
  } catch (const std::exception& error) {
    throw ConfigError(
        fmt::format("the run's positions in its data cannot be read ({}); use the version of diloco that stored them", error.what()));
  }
  settle();
}

// The journal of an incarnation that is gone stays until it has a successor or is retired.
void Leases::settle() {
  for (Dataset& dataset : datasets_) {
    std::map<std::string_view, Incarnation> newest;
    for (Journal& journal : dataset.journals) {
      settle(dataset, journal);
      newest[journal.learner] = journal.incarnation;
    }
    std::set<Incarnation> over;
    for (const Journal& one : dataset.journals) {
      const bool may_return = newest[one.learner] == one.incarnation && ledger_.counted_tokens(one.incarnation) > 0;
      if (!may_return && write_offs_.is_over(one.incarnation)) over.insert(one.incarnation);
    }
    std::erase_if(dataset.journals, [&](const Journal& one) { return over.contains(one.incarnation); });
  }
}

void Leases::settle(Dataset& dataset, Journal& journal) {
  if (!journal.settle(write_offs_.fates_of(journal.incarnation), dataset.retries, [&](const Batch& batch) { dataset.add(batch, journal); }))
    return;
  log(LogLevel::kWarning, "work-keeps-dropping",
      fmt::format("the updates of learner '{}' were refused or dropped on samples that had been given back before, so this epoch goes on "
                  "without those samples",
                  journal.learner));
}

void Leases::add_to(nlohmann::json& status) const {
  if (options().shard != 0) return;
  status["data"] = nlohmann::json::array();
  for (const DataRecord* record : begun()) status["data"].push_back(record->to_json(false));
}

void Leases::add_to(control::ShardState& state) const {
  auto stored = nlohmann::json::array();
  for (const DataRecord* record : begun()) {
    const DataRecord::Places places = record->places_for("");
    const DatasetKey& key = record->key;
    const bool has_shares = std::ranges::any_of(places, [](const auto& place) { return shares_of(place.second.at) > 0; });
    const bool has_only_leases = key.kind == DatasetKind::kSequence ? !record->read.all().empty() : places.empty();
    state.datasets.push_back({record->name, key.samples, key.order, key.origin, record->digests, has_shares, has_only_leases});
    stored.push_back(record->to_json(false));
  }
  if (state.details) state.details->stored_data = stored.dump(-1, ' ', true, nlohmann::json::error_handler_t::replace);
}

bool Leases::data_may_differ(const std::string& learner) const {
  return std::ranges::any_of(datasets_, [&](const Dataset& dataset) {
    if (dataset.key.counts_steps() || (!dataset.holders.contains(learner) && !dataset.share_readers.contains(learner))) return false;
    const SampleDigests& digests = dataset.digests;
    const bool has_identity = !digests.empty() && std::ranges::count(digests, digests.front()) == std::ssize(digests);
    const std::size_t readers = std::max(dataset.holders.size(), dataset.share_readers.size());
    return dataset.key.kind != DatasetKind::kIndexed || has_identity || 2 * readers <= sessions_.live_count();
  });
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
  if (request->recalls) return request->file.empty() ? recall(*request, *session->account) : recall_file(*request);
  session->account->rereads |= !request->batches.empty();
  if (request->share != 0) return follow_share(*request, *session);
  const Standing standing = standing_of(*request, frame);
  why = make_way(*request, session->account->learner, standing);
  return why.empty() ? grant(*request, *session->account, standing) : lease_refusal(why);
}

// Learners that are away keep their leases for a while, so a small run has more holders than learners.
std::size_t Leases::most_holders() const { return std::max<std::size_t>(4096, settings().max_learners); }

Leases::Standing Leases::standing_of(const Lease& request, const FrameEvent& frame) const {
  const LedgerEntry* entry = ledger_.entry_of(frame.header.incarnation);
  return {may(party_of(frame, options()), Right::kDefineData), entry && entry->survivor && request.connected > 0};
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
  if (begun().empty()) trained = context().counted();
  Dataset& dataset = datasets_.emplace_back();
  dataset.name = request.name;
  dataset.key = request.dataset;
  dataset.digests = request.digests;
  dataset.read = ReadRecord(trained.tokens);
  return dataset;
}

// When memory runs short, states are left out. After that, batches wait at their learner until its earlier ones are settled.
void Leases::take_batches(Dataset& dataset, const Lease& request, Journal& journal, LeaseGrant& reply) {
  if (now() >= recount_at_) {
    recount_at_ = now() + kRecountEveryS;
    bytes_ = 0;
    for (const Dataset& one : datasets_) bytes_ += one.bytes();
  }
  if (bytes_ < 2 * kMostStateBytes || (journal.batches.empty() && !journal.invited))
    bytes_ += journal.take(request, bytes_ < kMostStateBytes);
  dataset.trained = dataset.trained || !request.batches.empty();
  settle(dataset, journal);
  reply.heard = journal.heard;
  reply.settled = journal.settled();
  reply.rewinds = journal.rewinds;
}

DataRecord Leases::with_work_under_way(const Dataset& dataset) const {
  DataRecord record = static_cast<const DataRecord&>(dataset);
  for (const Journal& journal : dataset.journals) {
    journal.for_each_expected(write_offs_.fates_of(journal.incarnation), [&](const Batch& batch) { record.add(batch, journal); });
  }
  return record;
}

SampleSpans Leases::read_or_under_way(const Dataset& dataset) const {
  SampleSpans all = dataset.read.all();
  for (const Journal& journal : dataset.journals) {
    journal.for_each_expected(write_offs_.fates_of(journal.incarnation), [&](const Batch& batch) { all.add(SampleSpans(batch.read)); });
  }
  all.keep_lowest(kMostReadSpans);
  return all;
}

// Dropped samples are free for the others at once, and for their own learner when its work is merged again. The rest of a journal stands
// as long as its lease.
SampleSpans Leases::taken_for(const Dataset& dataset, Incarnation asker) const {
  SampleSpans all = read_or_under_way(dataset);
  for (const auto& [learner, holder] : dataset.holders) all.add(holder.held);
  for (const Journal& journal : dataset.journals) {
    const auto holder = dataset.holders.find(journal.learner);
    if (holder == dataset.holders.end() || holder->second.incarnation != journal.incarnation) continue;
    const TokenFates& fates = write_offs_.fates_of(journal.incarnation);
    for (const Batch& batch : journal.batches) {
      const SampleSpans samples(batch.read);
      const bool is_free = journal.incarnation != asker && fates.dropped.contains(batch.token);
      all.add(is_free ? dataset.retries.used_up_among(samples, fates.is_refused(batch.token)) : samples);
    }
  }
  return all;
}

LeaseGrant Leases::recall(const Lease& request, const Account& account) {
  const Dataset* dataset = find(request);
  const auto is_own = [&](const auto& place) { return place.second.name == account.learner; };
  LeaseGrant reply;
  reply.other_data = std::ranges::any_of(begun(), [&](const DataRecord* other) {
    const DataRecord::Places places = other->places_for(account.learner);
    return other != dataset && !other->key.counts_steps() && (other->leased || places.empty() || std::ranges::any_of(places, is_own));
  });
  if (!dataset) return reply;
  const DataRecord record = with_work_under_way(*dataset);
  reply.known = record.is_begun();
  reply.read = record.read.all().edges();
  for (const auto& [key, mark] : record.places_for(account.learner)) {
    reply.marks.push_back(mark);
    if (mark.at != request.share) reply.marks.back().state.clear();
  }
  for (const auto& [file, mark] : record.files) reply.marks.push_back({file, 0, mark.taken, "", ""});
  // By a few names, with the last among them, the learner checks that the files are still in their places.
  const std::size_t stride = (record.file_names.size() + kCheckedFiles - 1) / kCheckedFiles;
  for (std::size_t later = record.file_names.size(); const auto& [file, name] : record.file_names) {
    if (--later % stride == 0 && request.share == 0) reply.marks.push_back({file, 0, 0, "", name});
  }
  for (const Journal& journal : record.journals) {
    if (journal.incarnation == account.incarnation && journal.share == request.share) reply.rewinds = journal.rewinds;
  }
  return reply;
}

// A stream with other files is another dataset, which takes over what the earlier ones of its name have read of each file.
LeaseGrant Leases::recall_file(const Lease& request) {
  LeaseGrant reply;
  for (const Dataset& other : datasets_) {
    if (other.name != request.name || other.is_of(request)) continue;
    if (auto mark = other.mark_of_file(request.file)) reply.marks.push_back(*std::move(mark));
  }
  return reply;
}

// Of two learners whose shares overlap, the one that connects later finds the other. The reply names it.
LeaseGrant Leases::follow_share(const Lease& request, const Session& session) {
  Dataset& dataset = find_or_add(request);
  const std::string& learner = session.account->learner;
  LeaseGrant reply;
  take_batches(dataset, request, dataset.journal_of(session.account->incarnation, learner, request.share, session.account->invited), reply);
  if (dataset.share_readers.size() >= most_holders()) dataset.share_readers.clear();
  ShareReader& own = dataset.share_readers[learner];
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
  const bool is_in_use = is_decided || !std::ranges::all_of(known->holders, is_idle);
  if (is_in_use && !outranks) return dataset_difference(*known, request);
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
  dataset.holders[account.learner] = {account.incarnation, SampleSpans(request.held), {}};  // This frees what it held before.
  take_batches(dataset, request, dataset.journal_of(account.incarnation, account.learner, 0, account.invited), reply);
  release_absent(dataset, account.incarnation, request.until);
  reply.decree = settle_decree(dataset.decree, request.decree);
  if (dataset.key.kind == DatasetKind::kFiles) {
    SampleSpans& held = dataset.holders.at(account.learner).held;
    SampleSpans lost = held.without(held.without(held_by_others(dataset, account.learner)));
    lost.keep_lowest(kMostHeldSpans);
    held = held.without(lost);
    reply.lost = lost.edges();
  }

  // After a restart, the lowest positions that seem free are those that the learners who have not reported yet were reading.
  const auto is_unheard = [&](const Journal& one) {
    return one.share == 0 && !dataset.arrived.contains(one.learner) && sessions_.of_incarnation(one.incarnation) != nullptr;
  };
  reply.waits = is_early(dataset) && (dataset.arrived.size() < dataset.awaited || std::ranges::any_of(dataset.journals, is_unheard));
  SampleSpans taken = taken_for(dataset, account.incarnation);
  taken.add(0, request.from);
  SampleSpans granted = reply.waits ? SampleSpans() : portion_for(request, taken);
  granted.keep_lowest(kMostHeldSpans);
  taken.keep_lowest(kMostReadSpans);
  dataset.holders.at(account.learner).held.add(granted);
  reply.granted = granted.edges();
  reply.read = read_or_under_way(dataset).edges();
  reply.merged = dataset.read.all().edges();
  reply.taken = taken.edges();
  if (dataset.key.kind == DatasetKind::kFiles && !granted.empty()) {
    const DataRecord record = with_work_under_way(dataset);
    for (const auto& [file, mark] : record.files) {
      if (granted.contains(file)) reply.marks.push_back(mark);
    }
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

// A learner that is only cut off goes on reading its lease, so the lease stands until the rest of its epoch has been given out, or
// all that the asker may take. A loop's lease is used up after a few steps, so it stands only for as long as a reconnection takes.
void Leases::release_absent(Dataset& dataset, Incarnation asker, std::uint64_t until) const {
  const std::uint64_t first_free = taken_for(dataset, asker).end_of(0), open_epoch = first_free / dataset.key.samples;
  for (auto& [learner, holder] : dataset.holders) {
    holder.absent_since = sessions_.of_incarnation(holder.incarnation) ? std::nullopt : std::optional(holder.absent_since.value_or(now()));
  }
  std::erase_if(dataset.holders, [&](const auto& one) {
    const Holder& holder = one.second;
    if (!holder.absent_since) return false;
    if (until < kLastPosition && now() >= *holder.absent_since + kHoldersAwaitedS) return true;
    SampleSpans stands = holder.held;
    for (const Journal& journal : dataset.journals) {
      if (journal.incarnation != holder.incarnation) continue;
      for (const Batch& batch : journal.batches) stands.add(SampleSpans(batch.read));
    }
    return holder.held.empty() || first_free >= until || stands.first() / dataset.key.samples < open_epoch;
  });
}

// A learner may return the rest of its lease after its session has ended.
void Leases::take_last_report(const Lease& request, const FrameEvent& frame) {
  Dataset* dataset = find(request);
  const LedgerEntry* entry = ledger_.entry_of(frame.header.incarnation);
  if (!dataset || !entry || !request.held.empty() || request.recalls) return;
  const auto is_sender = [&](const auto& one) {
    return one.second.incarnation == frame.header.incarnation && may_be(frame.admitted_as, one.first);
  };
  if ((request.share == 0 ? std::erase_if(dataset->holders, is_sender) : std::erase_if(dataset->share_readers, is_sender)) == 0) return;
  if (request.share == 0) dataset->read.take(request, standing_of(request, frame).is_witness(), is_early(*dataset));
  LeaseGrant unsent;
  const bool invited = !may(party_of(frame, options()), Right::kDefineData);
  take_batches(*dataset, request, dataset->journal_of(frame.header.incarnation, entry->learner, request.share, invited), unsent);
}

}  // namespace diloco::syncer_core
