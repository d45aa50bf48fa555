#include "diloco/core/syncer/snapshots.h"

#include <fmt/format.h>

#include <cstring>
#include <limits>
#include <utility>

#include "diloco/base/amounts.h"
#include "diloco/core/syncer/event_line.h"

namespace diloco::syncer_core {

namespace {

constexpr Seconds kCutKeptS = 60.0;  // without a word from who collects it

// Only in a cut are the record and the fragments of one moment, so that a reader may subtract this sum from their tokens.
std::string with_written_off(const std::string& record, std::uint64_t tokens) {
  if (record.empty() || tokens == 0) return record;
  auto fields = nlohmann::json::parse(record);
  fields["written_off"] = tokens;
  return fields.dump();
}

}  // namespace

ConstBufferPtr text_object(const std::string& text) {
  const BufferPtr buffer = Buffer::make(text.size());
  if (!text.empty()) std::memcpy(buffer->data(), text.data(), text.size());
  return buffer;
}

nlohmann::json holder_json(const Session& session) {
  return {{"learner", session.account->learner},
          {"incarnation", session.account->incarnation},
          {"parts", session.lanes.size()},
          {"steps", session.pace.steps()},
          {"step_s", session.pace.step_s()}};
}

// With one shard every cut begins here: a learner's newer colour is of an earlier incarnation, and only must not be used again.
void Snapshots::meet_colour(std::uint32_t met) {
  if (met <= colour_) return;
  colour_ = met;
  if (options().shards > 1) take_cut();
}

// A client that collects from several shards passes the first shard's colour to the others.
ConstBufferPtr Snapshots::open(PeerId peer, std::uint64_t colour) {
  if (cut_ && cut_->collector) throw NoObject(fmt::format("snapshot {} is still being collected; try again after it", cut_->colour));
  const std::uint64_t wanted = colour != 0 ? colour : std::uint64_t{colour_} + 1;
  if (wanted > std::numeric_limits<std::uint32_t>::max()) throw NoObject("a learner claims that all snapshot ids have been used");
  if (wanted > colour_) {
    colour_ = static_cast<std::uint32_t>(wanted);
    take_cut();
    if (!cut_) throw NoObject("this syncer has given out no weights yet; try again when a learner has joined");
  }
  if (!cut_ || cut_->colour != wanted) throw NoObject(fmt::format("snapshot {} is over here; begin a new one", wanted));
  cut_->collector = peer;
  heard(peer);
  return object("index");
}

void Snapshots::check_collector(PeerId peer) const {
  if (!collects(peer)) throw NoObject("expected a request for the snapshot's index first");
}

ConstBufferPtr Snapshots::object(const std::string& name) const {
  if (!cut_ || !cut_->objects.contains(name)) throw NoObject("the snapshot has no such object");
  return cut_->objects.at(name);
}

void Snapshots::heard(PeerId peer) {
  if (collects(peer)) cut_->used_at = now();
}

void Snapshots::on_peer_gone(PeerId peer) {
  if (collects(peer)) cut_.reset();
}

void Snapshots::take_cut() {
  cut_.reset();
  if (!fragments_.layout() || fragments_.without_weights() > 0) return;
  cut_ = HeldCut{};
  cut_->colour = colour_;
  cut_->used_at = now();
  cut_->objects["run"] = text_object(encode(fragments_.outline(fragments_.extents().back())));
  nlohmann::json versions = nlohmann::json::array(), outer_steps = versions, learners = versions, sizes = versions;
  for (FragmentId p = 0; p < fragments_.plan().size(); ++p) {
    const auto& state = fragments_[p].state;
    versions.push_back(to_json(fragments_[p].version()));
    outer_steps.push_back(state ? state->outer_steps : 0);
    if (!state) continue;  // another shard's
    // Not the accounts: they are ahead of the weights while a round is being persisted.
    cut_->objects[fmt::format("begin/{}", p)] = text_object(*fragments_[p].begins.at(fragments_[p].image_kind()));
    cut_->objects[fmt::format("theta/{}", p)] = state->theta;
    cut_->objects[fmt::format("outer/{}", p)] = state->outer_state ? state->outer_state : Buffer::make(0);
  }
  for (const auto& extent : fragments_.extents()) sizes.push_back({extent.tensors, extent.fragments});
  for (const auto& [id, session] : sessions_.all()) {
    if (session.control != 0) send(session.control, MessageType::kHeartbeat, &session, encode(Heartbeat{}));  // for its colour
    if (session.has_state_to_give()) learners.push_back(holder_json(session));
  }
  nlohmann::json trained = nlohmann::json::array();
  for (const auto& [incarnation, row] : ledger_.trained()) trained.push_back({incarnation, row.learner, row.tokens});
  cut_->objects["trained"] = text_object(trained.dump());
  cut_->objects["data"] = text_object(with_written_off(leases_.stored(), context().progress().tokens - context().counted().tokens));
  const nlohmann::json index{
      {"colour", colour_}, {"versions", versions}, {"outer_steps", outer_steps}, {"extents", sizes}, {"learners", learners}};
  cut_->objects["index"] = text_object(index.dump());
  record(nlohmann::json{{"event", "snapshot"}, {"colour", colour_}, {"versions", versions}});
  log(LogLevel::kInfo, fmt::format("snapshot {} of the weights and {} begins", colour_, count_text(learners.size(), "learner")));
}

std::optional<PeerId> Snapshots::drop_idle_cut() {
  if (!cut_ || now() < cut_->used_at + kCutKeptS) return std::nullopt;
  log(LogLevel::kWarning, "snapshot-discarded",
      fmt::format("snapshot {} is discarded: no client has asked for it in {:g} s", cut_->colour, kCutKeptS));
  return std::exchange(cut_, std::nullopt)->collector;
}

}  // namespace diloco::syncer_core
