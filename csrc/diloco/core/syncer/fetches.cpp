#include "diloco/core/syncer/fetches.h"

#include <fmt/format.h>

#include <algorithm>
#include <utility>
#include <vector>

#include "diloco/codec/codec.h"
#include "diloco/codec/exponents.h"
#include "diloco/codec/float16.h"

namespace diloco::syncer_core {
namespace {

constexpr Seconds kSilentReaderS = 60.0;

// It is a copy even in f32, because a slice would keep the whole version alive for as long as the reader does not read.
BufferPtr piece_of(const Buffer& weights, const Fetch& fetch) {
  BufferPtr piece = Buffer::make(fetch.bytes());
  const float* values = weights.f32() + fetch.first;
  if (fetch.dtype == Dtype::kF16) {
    std::transform(values, values + fetch.count, reinterpret_cast<std::uint16_t*>(piece->data()), float16_bits);
  } else if (fetch.count > 0) {
    encode(fetch.dtype == Dtype::kBf16 ? Codec::kBf16 : Codec::kF32, values, fetch.count, piece->data());
  }
  return piece;
}

}  // namespace

void Fetches::on_fetch(const FrameEvent& frame) {
  Reader* reader = nullptr;
  for (auto* readers : {&served_, &waiting_}) {
    if (const auto found = std::ranges::find(*readers, frame.peer, &Reader::peer); found != readers->end()) reader = &*found;
  }
  if (!reader) reader = &waiting_.emplace_back(Reader{frame.peer});
  std::string why;
  if (const auto fetch = decode_fetch(frame.header, &why)) why = take(*reader, *fetch);
  if (!why.empty()) refuse(frame.peer, why + "; check the addresses, and install the same diloco version on both sides");
  serve();
}

void Fetches::on_peer_gone(PeerId peer) {
  for (auto* readers : {&served_, &waiting_}) readers->remove_if([peer](const Reader& reader) { return reader.peer == peer; });
}

void Fetches::serve() {
  refuse_readers_of_other_models();
  if (const Reader* silent = in_the_way(); silent && now() >= silent->active_at + kSilentReaderS) {
    refuse(silent->peer, fmt::format("it has taken nothing for {:g} s while others wait (max_full_transfers); try again", kSilentReaderS));
  }
  while (!waiting_.empty() && served_.size() < settings().max_full_transfers) {
    waiting_.front().active_at = now();
    served_.splice(served_.end(), waiting_, waiting_.begin());
  }
  for (std::size_t idle = 0; idle < served_.size() && share_.open(now());) {
    idle = answer_next(served_.front()) ? 0 : idle + 1;
    served_.splice(served_.end(), served_, served_.begin());
  }
}

TimePoint Fetches::next_look() const {
  const bool capped = std::ranges::any_of(served_, [this](const Reader& one) {
    return !one.open.empty() && one.under_way + one.open.front().bytes() <= kFetchWindowBytes &&
           fragments_.newest(one.open.front().fragment);
  });
  const Reader* reader = in_the_way();
  return std::min(reader ? reader->active_at + kSilentReaderS : kNever, capped ? share_.opens_at() : kNever);
}

// If somebody waits, the reader that has been silent for longest. One whose requests are held up here is not silent.
const Fetches::Reader* Fetches::in_the_way() const {
  if (waiting_.empty() || served_.size() < settings().max_full_transfers) return nullptr;
  const Reader* found = nullptr;
  for (const Reader& reader : served_) {
    const bool held_up = !reader.open.empty() && reader.sent.empty();
    if (!held_up && (!found || reader.active_at < found->active_at)) found = &reader;
  }
  return found;
}

// Returns "", or why the request is refused.
std::string Fetches::take(Reader& reader, const Fetch& fetch) {
  if (fetch.kind == FetchKind::kRun) {
    if (std::exchange(reader.knows_run, true)) return "expected one request for the run, got a second";
    reply(reader.peer, fetch, {{}, fragments_.layout() ? encode(fragments_.outline(fragments_.extents().back())) : "", {}});
    return {};
  }
  if (fetch.kind == FetchKind::kReceipt) {
    if (reader.sent.empty()) return "expected a receipt for each piece, got one more";
    reader.under_way -= reader.sent.front();
    reader.sent.pop_front();
    reader.active_at = now();
    return {};
  }
  if (fetch.fragment >= fragments_.size() || !fragments_.owns(fetch.fragment)) {
    return fmt::format("expected a fragment of shard {} of {}, got fragment {}", options().shard, options().shards, fetch.fragment);
  }
  const std::uint64_t numel = fragments_.plan().fragments[fetch.fragment].numel;
  if (fetch.first > numel || fetch.count > numel - fetch.first) {
    return fmt::format("expected some of the {} elements of fragment {}, got {} from {}", numel, fetch.fragment, fetch.count, fetch.first);
  }
  if (reader.open.size() + reader.sent.size() >= kFetchOpenPieces) {
    return fmt::format("expected at most {} open requests, got one more", kFetchOpenPieces);
  }
  reader.open.push_back(fetch);
  return {};
}

// A run whose first learner leaves early may begin anew with another model. One that grows keeps its fragments.
void Fetches::refuse_readers_of_other_models() {
  std::vector<PeerId> misled;
  for (auto* readers : {&served_, &waiting_}) {
    for (Reader& reader : *readers) {
      const auto model = fragments_.layout() ? fragments_.model() : nullptr;
      const auto before = std::exchange(reader.model, model);
      if (before && before != model && !(model && model->extends(*before))) misled.push_back(reader.peer);
    }
  }
  for (const PeerId peer : misled) refuse(peer, "the run has begun anew with another model; try again");
}

bool Fetches::answer_next(Reader& reader) {
  if (reader.open.empty() || reader.under_way + reader.open.front().bytes() > kFetchWindowBytes) return false;
  Fetch fetch = reader.open.front();
  if (!reader.weights || reader.fragment != fetch.fragment) {
    const auto state = fragments_.newest(fetch.fragment);
    if (!state) return false;
    reader.fragment = fetch.fragment;
    reader.version = state->version;
    reader.weights = state->theta;
  }
  BufferPtr piece = piece_of(*reader.weights, fetch);
  if ((fetch.first + fetch.count) * sizeof(float) == reader.weights->size()) reader.weights.reset();
  reader.open.pop_front();
  reader.active_at = now();
  OutFrame frame;
  if (fetch.kind != FetchKind::kHeld || fetch.held != checksum(piece->bytes())) {
    fetch.kind = FetchKind::kPiece;
    reader.sent.push_back(piece->size());
    reader.under_way += piece->size();
    if (BufferPtr packed = pack_exponents(piece->bytes(), fetch.width())) piece = std::move(packed);
    frame.slice = {piece, 0, piece->size()};
    share_.pass(2 * piece->size(), settings().bandwidth_cap_bytes_per_s, now());
    context().down_cap().pass(piece->size(), settings().bandwidth_cap_bytes_per_s, now());
  }
  reply(reader.peer, fetch, std::move(frame), reader.version);
  return true;
}

void Fetches::reply(PeerId peer, const Fetch& fetch, OutFrame frame, Version version) {
  frame.header = fetch_header(fetch, MessageType::kFetchReply);
  frame.header.epoch = epoch();
  frame.header.shard = options().shard;
  frame.header.version = version;
  emit(SendTo{peer, std::move(frame)});
}

void Fetches::refuse(PeerId peer, const std::string& why) {
  reply(peer, {.kind = FetchKind::kRefused}, {{}, why, {}});
  emit(CutPeer{peer, "FETCH: " + why});
  on_peer_gone(peer);
}

}  // namespace diloco::syncer_core
