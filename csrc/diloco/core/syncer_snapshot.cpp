// A shard's part of a snapshot of the whole system: a coloured cut (Lai and Yang, 1987). While a shard holds a cut all its frames
// carry the colour, and whoever meets a newer colour records its state before it acts. Published versions never change, so to
// record is to keep references. docs/recovery.md.
#include <cstring>
#include <limits>

#include <fmt/format.h>
#include <nlohmann/json.hpp>

#include "diloco/core/syncer_impl.h"
#include "diloco/core/syncer_record.h"

namespace diloco {
namespace {

constexpr Seconds kCutKeptS = 60.0;  // without a word from who collects it

ConstBufferPtr buffer_with(const std::string& text) {
  const BufferPtr buffer = Buffer::make(text.size());
  std::memcpy(buffer->data(), text.data(), text.size());
  return buffer;
}

}  // namespace

// With one shard every cut begins here: a learner's newer colour is of an earlier life, and only must not be used again.
void SyncerCore::Impl::meet_colour(std::uint32_t met) {
  if (met <= colour) return;
  colour = met;
  if (options.shards > 1) take_cut();
}

void SyncerCore::Impl::take_cut() {
  cut.reset();
  if (!layout || fragments_without_weights() > 0) return;
  cut.emplace();
  cut->colour = colour;
  cut->used_at = now;
  cut->parcels["run"] = buffer_with(run_outline());
  nlohmann::json versions = nlohmann::json::array(), outer_steps = versions, learners = versions, sizes = versions;
  for (FragmentId p = 0; p < plan.size(); ++p) {
    const auto& state = slots[p].state;
    versions.push_back(to_json(state ? state->version : Version{}));
    outer_steps.push_back(state ? state->outer_steps : 0);
    if (!state) continue;  // another shard's
    // Not the accounts: they are ahead of the weights while a round is being persisted.
    cut->parcels[fmt::format("begin {}", p)] = buffer_with(*slots[p].begin);
    cut->parcels[fmt::format("theta {}", p)] = state->theta;
    cut->parcels[fmt::format("outer {}", p)] = state->outer_state ? state->outer_state : Buffer::make(0);
  }
  for (const Extent& extent : extents) sizes.push_back({extent.tensors, extent.fragments});
  for (const auto& [id, session] : sessions) {
    if (session.control != 0) send(session.control, MessageType::kHeartbeat, &session, encode(Heartbeat{}));  // for its colour
    if (!session.has_state_to_give()) continue;
    learners.push_back({{"learner", session.account->learner}, {"incarnation", session.account->incarnation},
                        {"parts", session.lanes.size()}});
  }
  cut->contents = nlohmann::json{{"colour", colour}, {"versions", versions}, {"outer_steps", outer_steps}, {"extents", sizes},
                                 {"learners", learners}}.dump();
  record(nlohmann::json{{"event", "snapshot"}, {"colour", colour}, {"versions", versions}});
  log(LogLevel::kInfo, fmt::format("snapshot {} of the weights and {} learner(s) begins", colour, learners.size()));
}

// Colour 0 asks for a new snapshot. Who collects from several shards names to the others the colour that the first one gave.
void SyncerCore::Impl::on_marker(const FrameEvent& frame) {
  const auto refuse = [&](const std::string& why) { decline(frame.peer, frame.header, why); };
  if (!frame.may_order) return refuse("a snapshot is taken from the syncer's own machine, or with the operator's key");
  if (cut && cut->reader) return refuse(fmt::format("snapshot {} is still being collected; try again after it", cut->colour));
  if (colour == std::numeric_limits<std::uint32_t>::max()) return refuse("a learner claims that all colours have been used");
  const std::uint32_t wanted = frame.header.colour != 0 ? frame.header.colour : colour + 1;
  if (wanted > colour) {
    colour = wanted;
    take_cut();
    if (!cut) return refuse("this syncer has given out no weights yet; try again when a learner has joined");
  }
  if (!cut || cut->colour != wanted) return refuse(fmt::format("snapshot {} is over here; begin a new one", wanted));
  cut->reader = frame.peer;
  cut->used_at = now;
  relays.try_emplace(frame.peer);
  send(frame.peer, MessageType::kMarker, nullptr, cut->contents);
}

void SyncerCore::Impl::give_own_parcel(const FrameEvent& frame) {
  auto chunks = cut->desk.on_request(frame.header, frame.payload);
  const auto send_chunks = [&] {
    for (OutFrame& chunk : chunks) actions.push_back(SendTo{frame.peer, std::move(chunk)});
  };
  send_chunks();
  for (const ParcelRequest& request : cut->desk.wanted()) {
    const auto parcel = cut->parcels.find(request.name);
    chunks = parcel == cut->parcels.end() ? cut->desk.decline(request.ticket, "the snapshot has no such parcel")
                                          : cut->desk.give(request.ticket, parcel->second);
    send_chunks();
  }
}

void SyncerCore::Impl::drop_idle_cut() {
  if (!cut || now < cut->used_at + kCutKeptS) return;
  log(LogLevel::kWarning, fmt::format("snapshot {} is given up: nobody has asked for it in {:g} s", cut->colour, kCutKeptS));
  if (cut->reader) {
    actions.push_back(CutPeer{*cut->reader, "it does not collect its snapshot"});
    on_reader_gone(*cut->reader);
  }
  cut.reset();
}

}  // namespace diloco
