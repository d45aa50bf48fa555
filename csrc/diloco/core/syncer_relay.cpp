// Parcels from learners (core/parcel_desk.h) to a learner that returns, or to the operator who collects a snapshot. The syncer
// names the donors and passes requests and chunks on; it keeps none of the bytes, and rounds go first.
// Decoupled DiLoCo, App. E.3; docs/recovery.md.
#include <algorithm>

#include <fmt/format.h>
#include <nlohmann/json.hpp>

#include "diloco/core/admission.h"
#include "diloco/core/syncer_impl.h"
#include "diloco/core/syncer_record.h"

namespace diloco {

Session* SyncerCore::Impl::session_with(Incarnation incarnation) {
  for (auto& [id, session] : sessions) {
    if (session.control != 0 && session.account->incarnation == incarnation) return &session;
  }
  return nullptr;
}

// "" or why not now. In lockstep the others stand still, and adopt nothing, until the recipient trains.
std::string SyncerCore::Impl::unfit_donor(const Session& donor, const Session& recipient) const {
  const Account& account = *donor.account;
  if (!donor.whole) return "it is not connected on all its lanes";
  if (account.bad_payloads > 0 && donor.clock < account.bad_until + settings.sync_every) return "its last work was refused";
  if (settings.mode == Mode::kLockstep) return {};
  if (stalled(donor)) return "it makes no steps";
  for (FragmentId p = 0; p < recipient.welcomed_at.size() && donor.has(p); ++p) {
    if (donor.adopted[p] < recipient.welcomed_at[p]) return "its weights are behind the run's";
  }
  return {};
}

void SyncerCore::Impl::on_donor_offer(const FrameEvent& frame) {
  const Session* recipient = session_with(frame.header.incarnation);
  if (!recipient || !may_be(frame.admitted_as, recipient->account->learner)) {
    return decline(frame.peer, frame.header, "only a learner that is connected may ask for donors, with its own key");
  }
  relays.try_emplace(frame.peer);
  nlohmann::json donors = nlohmann::json::array();
  for (const auto& [id, donor] : sessions) {
    if (&donor == recipient || !donor.has_state_to_give()) continue;
    donors.push_back({{"learner", donor.account->learner}, {"incarnation", donor.account->incarnation},
                      {"parts", donor.lanes.size()}, {"steps", donor.steps}, {"unfit", unfit_donor(donor, *recipient)}});
  }
  send(frame.peer, MessageType::kDonorOffer, nullptr, donors.dump());
}

void SyncerCore::Impl::on_donor_request(const FrameEvent& frame) {
  const Header& asked = frame.header;
  const auto reader = relays.find(frame.peer);
  if (reader == relays.end()) return decline(frame.peer, asked, "expected DONOR_OFFER or MARKER before DONOR_REQUEST");
  const bool collects = cut && cut->reader == frame.peer;
  if (collects) cut->used_at = now;
  if (collects && asked.incarnation == 0) return give_own_parcel(frame);
  Relay& relay = reader->second;
  if (frame.payload.empty()) {
    if (asked.transfer == relay.asked.transfer) relay.asked.offset = std::max(relay.asked.offset, asked.offset);
    return pass_credit(relay);
  }
  withdraw(relay);
  const Session* donor = session_with(asked.incarnation);
  if (!donor || !donor->whole || !donor->gives_state || asked.part >= donor->lanes.size()) {
    return decline(frame.peer, asked, "it is not connected");
  }
  relay = {asked, donor->id, next_ticket++, 0, 0};
  tell_donor(relay, collects ? kDonorSnapshot : 0, {reinterpret_cast<const char*>(frame.payload.data()), frame.payload.size()});
  pass_credit(relay);
}

void SyncerCore::Impl::on_donor_chunk(Session& session, const FrameEvent& frame) {
  const Header& header = frame.header;
  const auto reader = std::find_if(relays.begin(), relays.end(), [&](const auto& one) {
    return one.second.donor == session.id && one.second.ticket == header.transfer;
  });
  if (reader == relays.end()) return;  // it has gone, or asks for something else by now
  Relay& relay = reader->second;
  const bool declined = header.flags & kDonorEnd;
  const std::uint64_t bytes = frame.payload.size();
  if (!declined && (header.offset != relay.passed || bytes > relay.granted - relay.passed)) {
    return violation(session, fmt::format("DONOR_CHUNK of {} bytes at {}; expected at most {} at {}", bytes, header.offset,
                                          relay.granted - relay.passed, relay.passed));
  }
  OutFrame chunk{header, {reinterpret_cast<const char*>(frame.payload.data()), bytes}, {}, true};  // the donor's own checksum
  chunk.header.session = 0;
  chunk.header.transfer = relay.asked.transfer;
  actions.push_back(SendTo{reader->first, std::move(chunk)});
  for (TokenBucket* cap : {&up_cap, &down_cap}) cap->pass(bytes, settings.bandwidth_cap_bytes_per_s, now);
  relay.passed += bytes;
  if (declined || relay.passed >= header.total) relay = {};
  pass_credit(relay);
}

// Lowest priority: while the donor owes a contribution, or under a bandwidth cap, one chunk at a time is in its way.
void SyncerCore::Impl::pass_credit(Relay& relay) {
  if (relay.donor == 0 || !up_cap.open(now) || !down_cap.open(now)) return;
  const bool yields = sessions.at(relay.donor).reserved > 0 || settings.bandwidth_cap_bytes_per_s > 0;
  const std::uint64_t credit = std::min(relay.asked.offset, relay.passed + (yields ? kParcelChunkBytes : kParcelWindowBytes));
  if (credit <= relay.granted) return;
  relay.granted = credit;
  tell_donor(relay, 0, {});
}

void SyncerCore::Impl::tell_donor(const Relay& relay, std::uint8_t flags, std::string name) {
  const Session& donor = sessions.at(relay.donor);
  const std::uint16_t part = relay.asked.part;
  send(part == 0 ? donor.control : donor.lanes[part].first(), MessageType::kDonorRequest, &donor, std::move(name), 0,
       relay.granted);
  Header& header = std::get<SendTo>(actions.back()).frame.header;
  header.flags = flags;
  header.transfer = relay.ticket;
}

void SyncerCore::Impl::decline(PeerId reader, const Header& asked, const std::string& why) {
  actions.push_back(SendTo{reader, no_parcel(asked, why)});
}

void SyncerCore::Impl::withdraw(Relay& relay) {
  if (relay.donor != 0) tell_donor(relay, kDonorEnd, {});
  relay = {};
}

void SyncerCore::Impl::on_reader_gone(PeerId peer) {
  if (auto reader = relays.extract(peer)) withdraw(reader.mapped());
  if (cut && cut->reader == peer) cut.reset();
}

void SyncerCore::Impl::on_donor_gone(SessionId donor, const std::string& why) {
  for (auto& [reader, relay] : relays) {
    if (relay.donor == donor) decline(reader, std::exchange(relay, {}).asked, "it has left: " + why);
  }
}

}  // namespace diloco
