#include "diloco/core/syncer/leases.h"

#include <fmt/format.h>

#include <algorithm>
#include <cmath>
#include <cstring>
#include <nlohmann/json.hpp>
#include <string_view>
#include <utility>

#include "diloco/core/admission.h"
#include "diloco/core/parcel_desk.h"
#include "diloco/wire/msgpack.h"

namespace diloco::syncer_core {

namespace {

constexpr std::string_view kLeasePrefix = "lease ";
constexpr std::size_t kMostDatasets = 16, kMostReadSpans = 8192, kMostHeldSpans = 256, kLongestLeaseText = 128;
constexpr std::uint64_t kLastPosition = std::uint64_t{1} << 60, kLargestLease = std::uint64_t{1} << 32;
constexpr Seconds kHoldersAwaitedS = 30.0;

std::string_view lease_text(const FrameEvent& frame) { return {reinterpret_cast<const char*>(frame.payload.data()), frame.payload.size()}; }

bool read_lease_field(const nlohmann::json& given, std::uint64_t most, std::uint64_t& number) {
  if (!given.is_number_unsigned()) return false;
  number = given.get<std::uint64_t>();
  return number <= most;
}

bool read_lease_field(const nlohmann::json& given, std::size_t most, std::string& text) {
  if (!given.is_string()) return false;
  text = given.get<std::string>();
  return text.size() <= most && is_clean_text(text, false);
}

bool read_lease_field(const nlohmann::json& given, std::size_t most, SampleSpans& spans) {
  if (!given.is_array() || given.size() % 2 != 0 || given.size() > 2 * most) return false;
  for (std::size_t at = 0; at < given.size(); at += 2) {
    std::uint64_t begin = 0, end = 0;
    if (!read_lease_field(given[at + 1], kLastPosition, end) || !read_lease_field(given[at], end, begin)) return false;
    spans.add(begin, end);
  }
  return true;
}

nlohmann::json lease_refusal(const std::string& why) { return {{"refused", why}}; }

}  // namespace

bool Leases::is_request(const FrameEvent& frame) {
  return frame.header.type == MessageType::kDonorRequest && lease_text(frame).starts_with(kLeasePrefix);
}

void Leases::on_request(const FrameEvent& frame) {
  const auto request = parse(frame);
  if (!request) {
    return reply(frame, lease_refusal("expected a lease request within the protocol's limits; use the syncer's version of diloco"));
  }
  const Session* session = sessions_.of_incarnation(frame.header.incarnation);
  if (session && may_be(frame.admitted_as, session->account->learner)) return reply(frame, answer(*request, *session->account));
  take_last_report(*request, frame);
  emit(SendTo{frame.peer, no_parcel(frame.header, "only a learner that is connected may lease data, with its own key")});
}

// Learners that are away keep their leases for a while, so a small run has more holders than learners.
std::size_t Leases::most_holders() const { return std::max<std::size_t>(4096, settings().max_learners); }

std::optional<Leases::Request> Leases::parse(const FrameEvent& frame) const {
  auto body = nlohmann::json::parse(lease_text(frame).substr(kLeasePrefix.size()), nullptr, false);
  if (!body.is_object() || !body["tokens"].is_number()) return std::nullopt;
  Request request;
  request.tokens = body["tokens"].get<double>();
  const bool valid =
      read_lease_field(body["name"], kLongestLeaseText, request.name) &&
      read_lease_field(body["order"], kLongestLeaseText, request.order) &&
      read_lease_field(body["samples"], kLastPosition, request.samples) && read_lease_field(body["want"], kLargestLease, request.want) &&
      read_lease_field(body["connected"], most_holders(), request.connected) &&
      read_lease_field(body["read"], kMostReadSpans, request.read) && read_lease_field(body["held"], kMostHeldSpans, request.held);
  if (!valid || request.samples == 0 || request.tokens < 0) return std::nullopt;
  return request;
}

nlohmann::json Leases::answer(const Request& request, const Account& account) {
  if (!datasets_.contains(request.name)) {
    if (datasets_.size() == kMostDatasets) {
      return lease_refusal(fmt::format("expected at most {} leased datasets in a run, got one more; concatenate some", kMostDatasets));
    }
    datasets_[request.name] = open(request);
  }
  Dataset& dataset = datasets_.at(request.name);
  if (dataset.samples != request.samples || dataset.order != request.order) {
    // A newcomer with the wrong dataset may be the first to reach a restarted syncer. It must not drive out those who were in the run.
    if (request.connected == 0 || dataset.awaited > 0) {
      return lease_refusal(
          fmt::format("expected the run's dataset of {} samples with {}, got {} samples with {}. Give all learners the same dataset, seed "
                      "and shuffle, or give a second dataset its own name=",
                      dataset.samples, dataset.order, request.samples, request.order));
    }
    dataset = open(request);
  }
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
  dataset.read.add(request.read);
  dataset.read.keep_lowest(kMostReadSpans);
  dataset.holders[account.learner] = {account.incarnation, request.held};  // This frees what an earlier life or a lost reply held.
  release_absent(dataset);

  // After a restart, the lowest positions that seem free are those that the learners who have not reported yet were reading.
  const bool waits = dataset.arrived.size() < dataset.awaited && now() < dataset.opened_at + kHoldersAwaitedS;
  SampleSpans taken = dataset.taken(), granted = taken.lowest_missing(waits ? 0 : request.want);
  granted.keep_lowest(kMostHeldSpans);
  taken.keep_lowest(kMostReadSpans);
  dataset.holders.at(account.learner).held.add(granted);
  nlohmann::json learners = nlohmann::json::array();
  std::uint64_t connected = 0;
  for (const auto& [learner, holder] : dataset.holders) {
    learners.push_back(learner);
    if (sessions_.of_incarnation(holder.incarnation)) ++connected;
  }
  return {{"granted", granted.edges()}, {"read", dataset.read.edges()}, {"taken", taken.edges()},
          {"learners", learners},       {"connected", connected},       {"waits", waits}};
}

// If the learner remembers no earlier reply, the run's tokens tell how much was read, since the lowest positions go first.
Leases::Dataset Leases::open(const Request& request) const {
  Dataset dataset;
  dataset.order = request.order;
  dataset.samples = request.samples;
  dataset.opened_at = now();
  dataset.read = request.read;
  if (request.connected > 0 || request.tokens <= 0) return dataset;
  double tokens = 0;
  for (const auto& [incarnation, row] : ledger_.trained()) tokens += static_cast<double>(row.tokens);
  const auto trained = static_cast<std::uint64_t>(std::min(std::round(tokens / request.tokens), static_cast<double>(kLastPosition) / 2));
  dataset.read.add(dataset.read.lowest_missing(trained - std::min(trained, dataset.read.samples())));
  return dataset;
}

// A learner that is only cut off goes on reading its lease, so the lease stands until the rest of its epoch has been given out.
void Leases::release_absent(Dataset& dataset) const {
  const std::uint64_t open_epoch = dataset.taken().lowest_missing(1).first() / dataset.samples;
  std::erase_if(dataset.holders, [&](const auto& one) {
    const Holder& holder = one.second;
    return (holder.held.empty() || holder.held.first() / dataset.samples < open_epoch) && !sessions_.of_incarnation(holder.incarnation);
  });
}

// A learner returns the rest of its lease after it has closed its session.
void Leases::take_last_report(const Request& request, const FrameEvent& frame) {
  const auto found = datasets_.find(request.name);
  if (found == datasets_.end() || !request.held.empty()) return;
  Dataset& dataset = found->second;
  if (dataset.samples != request.samples || dataset.order != request.order) return;
  const auto is_sender = [&](const auto& one) {
    return one.second.incarnation == frame.header.incarnation && may_be(frame.admitted_as, one.first);
  };
  if (std::erase_if(dataset.holders, is_sender) == 0) return;
  dataset.read.add(request.read);
  dataset.read.keep_lowest(kMostReadSpans);
}

// The limits keep every reply within a reader's first credit.
void Leases::reply(const FrameEvent& frame, const nlohmann::json& body) const {
  const std::string text = body.dump();
  const BufferPtr parcel = Buffer::make(text.size());
  std::memcpy(parcel->data(), text.data(), text.size());
  ParcelDesk desk;
  desk.on_request(frame.header, frame.payload);
  for (OutFrame& chunk : desk.give(frame.header.transfer, parcel)) emit(SendTo{frame.peer, std::move(chunk)});
}

SampleSpans Leases::Dataset::taken() const {
  SampleSpans all = read;
  for (const auto& [learner, holder] : holders) all.add(holder.held);
  return all;
}

}  // namespace diloco::syncer_core
