#include "diloco/core/syncer/state_relay.h"

#include <fmt/format.h>

#include <algorithm>
#include <cstring>
#include <limits>
#include <utility>

#include "diloco/base/amounts.h"
#include "diloco/core/admission.h"
#include "diloco/core/syncer/event_line.h"

namespace diloco::syncer_core {

namespace {

constexpr Seconds kCutKeptS = 60.0;  // without a word from who collects it

ConstBufferPtr buffer_with(const std::string& text) {
  const BufferPtr buffer = Buffer::make(text.size());
  if (!text.empty()) std::memcpy(buffer->data(), text.data(), text.size());
  return buffer;
}

}  // namespace

void StateRelay::on_donor_offer(const FrameEvent& frame) {
  const Session* recipient = sessions_.of_incarnation(frame.header.incarnation);
  if (!recipient || !may_be(frame.admitted_as, recipient->account->learner)) {
    return decline(frame.peer, frame.header, "only a learner that is connected may ask for donors, with its own key");
  }
  relays_.try_emplace(frame.peer);
  nlohmann::json donors = nlohmann::json::array();
  for (const auto& [id, donor] : sessions_.all()) {
    if (&donor == recipient || !donor.has_state_to_give()) continue;
    donors.push_back({{"learner", donor.account->learner},
                      {"incarnation", donor.account->incarnation},
                      {"parts", donor.lanes.size()},
                      {"steps", donor.pace.steps()},
                      {"unfit", unfit_donor(donor, *recipient)}});
  }
  send(frame.peer, MessageType::kDonorOffer, nullptr, donors.dump());
}

void StateRelay::on_donor_request(const FrameEvent& frame) {
  const Header& asked = frame.header;
  const auto reader = relays_.find(frame.peer);
  if (reader == relays_.end()) return decline(frame.peer, asked, "expected DONOR_OFFER or MARKER before DONOR_REQUEST");
  const bool collects = cut_ && cut_->reader == frame.peer;
  if (collects) cut_->used_at = now();
  if (collects && asked.incarnation == 0) return give_own_parcel(frame);
  Relay& relay = reader->second;
  if (frame.payload.empty()) {
    if (asked.transfer == relay.asked.transfer) relay.asked.offset = std::max(relay.asked.offset, asked.offset);
    return pass_credit(relay);
  }
  withdraw(relay);
  const Session* donor = sessions_.of_incarnation(asked.incarnation);
  if (!donor || !donor->whole || !donor->gives_state || asked.part >= donor->lanes.size()) {
    return decline(frame.peer, asked, "it is not connected");
  }
  relay = {asked, donor->id, next_ticket_++, 0, 0};
  tell_donor(relay, collects ? kDonorSnapshot : 0, {reinterpret_cast<const char*>(frame.payload.data()), frame.payload.size()});
  pass_credit(relay);
}

void StateRelay::on_donor_chunk(Session& session, const FrameEvent& frame) {
  const Header& header = frame.header;
  const auto reader = std::find_if(relays_.begin(), relays_.end(),
                                   [&](const auto& one) { return one.second.donor == session.id && one.second.ticket == header.transfer; });
  if (reader == relays_.end()) return;  // it has gone, or asks for something else by now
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
  emit(SendTo{reader->first, std::move(chunk)});
  for (TokenBucket* cap : {&context().up_cap(), &context().down_cap()}) cap->pass(bytes, settings().bandwidth_cap_bytes_per_s, now());
  relay.passed += bytes;
  if (declined || relay.passed >= header.total) relay = {};
  pass_credit(relay);
}

void StateRelay::serve() {
  for (auto& [reader, relay] : relays_) pass_credit(relay);
  drop_idle_cut();
}

void StateRelay::on_reader_gone(PeerId peer) {
  if (auto reader = relays_.extract(peer)) withdraw(reader.mapped());
  if (cut_ && cut_->reader == peer) cut_.reset();
}

void StateRelay::on_donor_gone(SessionId donor, const std::string& why) {
  for (auto& [reader, relay] : relays_) {
    if (relay.donor == donor) decline(reader, std::exchange(relay, {}).asked, "it has left: " + why);
  }
}

// "" or why not now. In lockstep the others stand still, and adopt nothing, until the recipient trains.
std::string StateRelay::unfit_donor(const Session& donor, const Session& recipient) const {
  const Account& account = *donor.account;
  if (!donor.whole) return "it is not connected on all its lanes";
  if (account.bad_payloads > 0 && donor.pace.clock() < account.bad_until + settings().sync_every) return "its last work was refused";
  if (settings().mode == Mode::kLockstep) return {};
  if (sessions_.stalled(donor)) return "it makes no steps";
  for (FragmentId p = 0; p < recipient.welcomed_at.size() && donor.has(p); ++p) {
    if (donor.adopted[p] < recipient.welcomed_at[p]) return "its weights are behind the run's";
  }
  return {};
}

// Lowest priority: while the donor owes a contribution, or under a bandwidth cap, one chunk at a time is in its way.
void StateRelay::pass_credit(Relay& relay) {
  if (relay.donor == 0 || !context().up_cap().open(now()) || !context().down_cap().open(now())) return;
  const bool yields = sessions_.at(relay.donor).pulls.reserved_bytes() > 0 || settings().bandwidth_cap_bytes_per_s > 0;
  const std::uint64_t credit = std::min(relay.asked.offset, relay.passed + (yields ? kParcelChunkBytes : kParcelWindowBytes));
  if (credit <= relay.granted) return;
  relay.granted = credit;
  tell_donor(relay, 0, {});
}

void StateRelay::tell_donor(const Relay& relay, std::uint8_t flags, std::string name) {
  const Session& donor = sessions_.at(relay.donor);
  const std::uint16_t part = relay.asked.part;
  Header& header =
      send(part == 0 ? donor.control : donor.lanes[part].first(), MessageType::kDonorRequest, &donor, std::move(name), 0, relay.granted);
  header.flags = flags;
  header.transfer = relay.ticket;
}

void StateRelay::decline(PeerId reader, const Header& asked, const std::string& why) { emit(SendTo{reader, no_parcel(asked, why)}); }

void StateRelay::withdraw(Relay& relay) {
  if (relay.donor != 0) tell_donor(relay, kDonorEnd, {});
  relay = {};
}

// A shard's part of a snapshot of the whole system: a coloured cut (Lai and Yang, 1987). While a shard holds a cut all its frames
// carry the colour, and whoever meets a newer colour records its state before it acts. Published versions never change, so to
// record is to keep references. docs/design/failures.md.
//
// With one shard every cut begins here: a learner's newer colour is of an earlier life, and only must not be used again.
void StateRelay::meet_colour(std::uint32_t met) {
  if (met <= colour_) return;
  colour_ = met;
  if (options().shards > 1) take_cut();
}

// Colour 0 asks for a new snapshot. Who collects from several shards names to the others the colour that the first one gave.
void StateRelay::on_marker(const FrameEvent& frame) {
  const auto refuse = [&](const std::string& why) { decline(frame.peer, frame.header, why); };
  if (cut_ && cut_->reader) return refuse(fmt::format("snapshot {} is still being collected; try again after it", cut_->colour));
  if (colour_ == std::numeric_limits<std::uint32_t>::max()) return refuse("a learner claims that all colours have been used");
  const std::uint32_t wanted = frame.header.colour != 0 ? frame.header.colour : colour_ + 1;
  if (wanted > colour_) {
    colour_ = wanted;
    take_cut();
    if (!cut_) return refuse("this syncer has given out no weights yet; try again when a learner has joined");
  }
  if (!cut_ || cut_->colour != wanted) return refuse(fmt::format("snapshot {} is over here; begin a new one", wanted));
  cut_->reader = frame.peer;
  cut_->used_at = now();
  relays_.try_emplace(frame.peer);
  send(frame.peer, MessageType::kMarker, nullptr, cut_->contents);
}

void StateRelay::take_cut() {
  cut_.reset();
  if (!fragments_.layout() || fragments_.without_weights() > 0) return;
  cut_ = HeldCut{};
  cut_->colour = colour_;
  cut_->used_at = now();
  cut_->parcels["run"] = buffer_with(encode(fragments_.outline(fragments_.extents().back())));
  nlohmann::json versions = nlohmann::json::array(), outer_steps = versions, learners = versions, sizes = versions;
  for (FragmentId p = 0; p < fragments_.plan().size(); ++p) {
    const auto& state = fragments_[p].state;
    versions.push_back(to_json(fragments_[p].version()));
    outer_steps.push_back(state ? state->outer_steps : 0);
    if (!state) continue;  // another shard's
    // Not the accounts: they are ahead of the weights while a round is being persisted.
    cut_->parcels[fmt::format("begin {}", p)] = buffer_with(*fragments_[p].begins.at(fragments_[p].image_kind()));
    cut_->parcels[fmt::format("theta {}", p)] = state->theta;
    cut_->parcels[fmt::format("outer {}", p)] = state->outer_state ? state->outer_state : Buffer::make(0);
  }
  for (const auto& extent : fragments_.extents()) sizes.push_back({extent.tensors, extent.fragments});
  for (const auto& [id, session] : sessions_.all()) {
    if (session.control != 0) send(session.control, MessageType::kHeartbeat, &session, encode(Heartbeat{}));  // for its colour
    if (!session.has_state_to_give()) continue;
    learners.push_back(
        {{"learner", session.account->learner}, {"incarnation", session.account->incarnation}, {"parts", session.lanes.size()}});
  }
  nlohmann::json trained = nlohmann::json::array();
  for (const auto& [incarnation, row] : ledger_.trained()) trained.push_back({incarnation, row.learner, row.tokens});
  cut_->parcels["trained"] = buffer_with(trained.dump());
  cut_->parcels["data"] = buffer_with(leases_.stored());
  cut_->contents = nlohmann::json{{"colour", colour_}, {"versions", versions}, {"outer_steps", outer_steps},
                                  {"extents", sizes},  {"learners", learners}, {"trained", true}}
                       .dump();
  record(nlohmann::json{{"event", "snapshot"}, {"colour", colour_}, {"versions", versions}});
  log(LogLevel::kInfo, fmt::format("snapshot {} of the weights and {} begins", colour_, count_text(learners.size(), "learner")));
}

void StateRelay::give_own_parcel(const FrameEvent& frame) {
  auto chunks = cut_->desk.on_request(frame.header, frame.payload);
  const auto send_chunks = [&] {
    for (OutFrame& chunk : chunks) emit(SendTo{frame.peer, std::move(chunk)});
  };
  send_chunks();
  for (const ParcelRequest& request : cut_->desk.wanted()) {
    const auto parcel = cut_->parcels.find(request.name);
    chunks = parcel == cut_->parcels.end() ? cut_->desk.decline(request.ticket, "the snapshot has no such state chunk")
                                           : cut_->desk.give(request.ticket, parcel->second);
    send_chunks();
  }
}

void StateRelay::drop_idle_cut() {
  if (!cut_ || now() < cut_->used_at + kCutKeptS) return;
  log(LogLevel::kWarning, "snapshot-discarded",
      fmt::format("snapshot {} is discarded: no client has asked for it in {:g} s", cut_->colour, kCutKeptS));
  if (cut_->reader) {
    emit(CutPeer{*cut_->reader, "it does not collect its snapshot"});
    on_reader_gone(*cut_->reader);
  }
  cut_.reset();
}

}  // namespace diloco::syncer_core
