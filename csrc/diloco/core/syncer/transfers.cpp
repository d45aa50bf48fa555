#include "diloco/core/syncer/transfers.h"

#include <fmt/format.h>

#include <algorithm>
#include <utility>
#include <vector>

#include "diloco/base/checksum.h"
#include "diloco/codec/codec.h"
#include "diloco/codec/exponents.h"
#include "diloco/codec/float16.h"

namespace diloco::syncer_core {
namespace {

constexpr Seconds kSilentReaderS = 60.0;
constexpr std::uint64_t kMostOpenBytes = 4 << 20;
constexpr int kMostAtDisk = 16;

// It is a copy even in f32, because a slice would keep the whole version alive for as long as the reader does not read.
BufferPtr rounded_piece(const Buffer& weights, const ObjectRequest& request, std::uint64_t bytes) {
  BufferPtr piece = Buffer::make(bytes);
  const float* values = weights.f32() + request.offset / element_bytes(request);
  const std::uint64_t count = bytes / element_bytes(request);
  if (request.dtype == Dtype::kF16) {
    std::transform(values, values + count, reinterpret_cast<std::uint16_t*>(piece->data()), float16_bits);
  } else if (count > 0) {
    encode(request.dtype == Dtype::kBf16 ? Codec::kBf16 : Codec::kF32, values, count, piece->data());
  }
  return piece;
}

}  // namespace

void Transfers::on_request(const FrameEvent& frame) {
  std::string why;
  auto request = decode_object_request(frame.header, frame.payload, &why);
  if (!request) return cut(frame.peer, why + "; install the same diloco version on both sides");
  const auto known = std::ranges::find(clients_, frame.peer, &Client::peer);
  Client& client = known != clients_.end() ? *known : clients_.emplace_back(Client{frame.peer});
  snapshots_.heard(client.peer);
  if (request->verb == ObjectVerb::kCredit) {
    const std::uint64_t received = std::clamp(request->offset, client.received, client.sent);
    if (std::exchange(client.received, received) < received) client.active_at = now();
  } else if (request->verb == ObjectVerb::kCancel) {
    while (!client.open.empty()) finish_request(client);
    client.pinned = {};
  } else if (why = objects_.refusal(frame, *request); !why.empty()) {
    emit(SendTo{client.peer, reply_frame(*request, ObjectOutcome::kRefused, why)});
  } else if (client.open.size() == kMostOpenRequests || client.open_bytes + frame.payload.size() > kMostOpenBytes) {
    cut(client.peer, fmt::format("expected at most {} open requests with {} bytes, got more", kMostOpenRequests, kMostOpenBytes));
  } else {
    client.open_bytes += request->name.size() + request->data.size();
    client.open.push_back(*std::move(request));
  }
  serve();
}

void Transfers::on_reply(const Session& holder, const FrameEvent& frame) {
  const Header& header = frame.header;
  Client* client = with_ticket(header.transfer);
  if (!client || client->place->holder != holder.id) return;  // It has gone, or asks for something else by now.
  const ObjectRequest& request = client->open.front();
  const bool is_piece = ObjectOutcome{header.flags} == ObjectOutcome::kDone;
  const std::uint64_t bytes = frame.payload.size();
  if (is_piece && (header.offset != request.offset || bytes != request.piece_bytes(header.total) || bytes > client->awaited)) {
    return violation(holder, fmt::format("OBJECT_REPLY of {} bytes at {}; expected a whole piece of the {} bytes at {}", bytes,
                                         header.offset, client->awaited, request.offset));
  }
  OutFrame reply = reply_frame(request, is_piece ? ObjectOutcome::kDone : ObjectOutcome::kRefused,
                               {reinterpret_cast<const char*>(frame.payload.data()), bytes}, header.total);
  reply.header.checksum = header.checksum;
  reply.checksum_known = true;
  charge(bytes, bytes);
  answer(*client, std::move(reply));
  serve();
}

void Transfers::on_file_served(const FileServed& served) {
  --at_disk_;
  if (Client* client = with_ticket(served.reply.header.transfer)) {
    charge(client->open.front().data.size(), served.reply.body.size());
    answer(*client, served.reply);
  }
  serve();
}

void Transfers::on_peer_gone(PeerId peer) {
  snapshots_.on_peer_gone(peer);
  const auto client = std::ranges::find(clients_, peer, &Client::peer);
  if (client == clients_.end()) return;
  if (client->place) finish_request(*client);
  std::erase(readers_, &*client);
  clients_.erase(client);
}

void Transfers::on_holder_gone(SessionId holder, const std::string& why) {
  for (Client& client : clients_) {
    if (!client.place || client.place->holder != holder) continue;
    client.place.reset();
    answer(client, reply_frame(client.open.front(), ObjectOutcome::kRefused, "it has left: " + why));
  }
}

void Transfers::serve() {
  cut_readers_of_other_models();
  if (const auto collector = snapshots_.drop_idle_cut()) cut(*collector, "it does not collect its snapshot");
  if (const Client* silent = in_the_way(); silent && now() >= silent->active_at + kSilentReaderS) {
    cut(silent->peer, fmt::format("it has taken nothing for {:g} s while others wait (max_full_transfers); try again", kSilentReaderS));
  }
  waits_for_share_ = false;
  for (std::size_t idle = 0; idle < clients_.size();) {
    idle = advance(clients_.front()) ? 0 : idle + 1;
    clients_.splice(clients_.end(), clients_, clients_.begin());
  }
}

TimePoint Transfers::next_look() const {
  const Client* silent = in_the_way();
  return std::min(silent ? silent->active_at + kSilentReaderS : kNever, waits_for_share_ ? share_.opens_at() : kNever);
}

Transfers::Client* Transfers::with_ticket(std::uint64_t ticket) {
  const auto found = std::ranges::find(clients_, ticket, &Client::ticket);
  return ticket == 0 || found == clients_.end() ? nullptr : &*found;
}

// Takes the client's first request one piece further. Returns false if it has to wait.
bool Transfers::advance(Client& client) {
  using enum ObjectPlace::Kind;
  if (client.open.empty() || client.sent - client.received + client.awaited + kObjectPieceBytes > kObjectWindowBytes) return false;
  const ObjectRequest& request = client.open.front();
  try {
    if (!client.place) client.place = objects_.find(client.peer, request);
  } catch (const NoObject& refusal) {
    answer(client, reply_frame(request, ObjectOutcome::kRefused, refusal.what()));
    return true;
  }
  const ObjectPlace& place = *client.place;
  if (place.kind == kMemory) {
    const std::uint64_t size = place.bytes->size();
    OutFrame reply = reply_frame(request, ObjectOutcome::kDone, {}, size);
    reply.slice = {place.bytes, std::min(size, request.offset), request.piece_bytes(size)};
    answer(client, std::move(reply));
    return true;
  }
  if (share_.open(now()))
    return place.kind == kWeights ? send_weights(client) : place.kind == kLearner ? ask_learner(client) : ask_disk(client);
  waits_for_share_ = true;
  return false;
}

bool Transfers::send_weights(Client& client) {
  const auto turn = static_cast<std::size_t>(std::ranges::find(readers_, &client) - readers_.begin());
  if (turn == readers_.size()) readers_.push_back(&client);
  if (turn >= settings().max_full_transfers) return false;
  Pinned& pinned = client.pinned;
  if (const FragmentId p = client.place->fragment; !pinned.weights || pinned.fragment != p) {
    const auto state = fragments_.newest(p);
    if (!state) return false;
    pinned = {p, state->version, state->theta};
  }
  const ObjectRequest& request = client.open.front();
  const std::uint64_t size = pinned.weights->size() / sizeof(float) * element_bytes(request);
  BufferPtr piece = rounded_piece(*pinned.weights, request, request.piece_bytes(size));
  if (request.offset + piece->size() == size) pinned.weights.reset();
  const bool is_held = request.stamp != 0 && request.stamp == checksum(piece->bytes());
  OutFrame reply = reply_frame(request, is_held ? ObjectOutcome::kSkipped : ObjectOutcome::kDone, {}, size);
  reply.header.version = pinned.version;
  if (!is_held) {
    if (BufferPtr packed = pack_exponents(piece->bytes(), element_bytes(request))) piece = std::move(packed);
    reply.slice = {piece, 0, piece->size()};
    charge(0, piece->size());
  }
  answer(client, std::move(reply));
  return true;
}

// Rounds go first. While the learner owes a contribution, or under a bandwidth cap, only one piece at a time is in their way.
bool Transfers::ask_learner(Client& client) {
  const ObjectRequest& request = client.open.front();
  const bool yields = sessions_.at(client.place->holder).pulls.reserved_bytes() > 0 || settings().bandwidth_cap_bytes_per_s > 0;
  if (client.awaited >= std::min(request.count, yields ? kObjectPieceBytes : kRelayWindowBytes)) return false;
  if (client.ticket == 0) client.ticket = next_ticket_++;
  const std::uint64_t count = std::min(kObjectPieceBytes, request.count - client.awaited);
  tell_holder(client, {.id = client.ticket, .name = std::exchange(client.place->name, {}), .offset = request.offset, .count = count});
  client.awaited += count;
  return true;
}

bool Transfers::ask_disk(Client& client) {
  if (client.awaited > 0 || at_disk_ == kMostAtDisk) return false;
  ObjectRequest request = client.open.front();
  request.id = client.ticket = next_ticket_++;
  request.name = client.place->name;
  emit(ServeFile{std::move(request)});
  client.awaited = kObjectPieceBytes;
  ++at_disk_;
  return true;
}

void Transfers::tell_holder(const Client& client, const ObjectRequest& request) {
  const Session& holder = sessions_.at(client.place->holder);
  const PeerId peer = client.place->part == 0 ? holder.control : holder.lanes[client.place->part].first();
  Header& header = send(peer, MessageType::kObjectRequest, &holder, request.name, 0, request.offset);
  header.flags = static_cast<std::uint8_t>(request.verb);
  header.transfer = request.id;
  header.total = request.count;
}

// Sends a reply to the client's first request, and ends that request unless more pieces follow.
void Transfers::answer(Client& client, OutFrame reply) {
  ObjectRequest& request = client.open.front();
  const std::uint64_t size = reply.header.total, bytes = request.piece_bytes(size);
  const bool is_piece = request.verb == ObjectVerb::kRead && ObjectOutcome{reply.header.flags} < ObjectOutcome::kRefused;
  reply.header.transfer = request.id;
  client.sent += reply.payload().size();
  client.awaited -= std::min(client.awaited, bytes);
  client.active_at = now();
  emit(SendTo{client.peer, std::move(reply)});
  request.offset += bytes;
  request.count -= bytes;
  if (!is_piece || request.count == 0 || request.offset >= size) finish_request(client);
}

void Transfers::finish_request(Client& client) {
  if (client.place && client.place->holder != 0) tell_holder(client, {.verb = ObjectVerb::kCancel, .id = client.ticket});
  client.open_bytes -= client.open.front().name.size() + client.open.front().data.size();
  client.open.pop_front();
  client.place.reset();
  client.ticket = client.awaited = 0;
}

void Transfers::charge(std::uint64_t up, std::uint64_t down) {
  const std::uint64_t cap = settings().bandwidth_cap_bytes_per_s;
  share_.pass(2 * std::max(up, down), cap, now());
  context().up_cap().pass(up, cap, now());
  context().down_cap().pass(down, cap, now());
}

// Returns the reader that has been silent for longest, if another waits for its turn. One whose requests are held up here is not silent.
const Transfers::Client* Transfers::in_the_way() const {
  const Client* found = nullptr;
  for (std::size_t turn = 0; readers_.size() > settings().max_full_transfers && turn < settings().max_full_transfers; ++turn) {
    const Client* reader = readers_[turn];
    const bool is_held_up = !reader->open.empty() && reader->sent == reader->received;
    if (!is_held_up && (!found || reader->active_at < found->active_at)) found = reader;
  }
  return found;
}

// A run whose first learner leaves early may begin anew with another model. One that grows keeps its fragments.
void Transfers::cut_readers_of_other_models() {
  std::vector<PeerId> misled;
  for (Client& client : clients_) {
    const auto model = fragments_.layout() ? fragments_.model() : nullptr;
    const auto before = std::exchange(client.model, model);
    if (before && before != model && !(model && model->extends(*before))) misled.push_back(client.peer);
  }
  for (const PeerId peer : misled) cut(peer, "the run has begun anew with another model; try again");
}

void Transfers::cut(PeerId peer, const std::string& why) {
  emit(SendTo{peer, reply_frame({}, ObjectOutcome::kRefused, "the syncer has ended the transfer: " + why)});
  emit(CutPeer{peer, why});
  on_peer_gone(peer);
}

}  // namespace diloco::syncer_core
