#include "diloco/client/parcel_line.h"

#include <algorithm>

#include <fmt/format.h>

#include "diloco/base/errors.h"
#include "diloco/wire/msgpack.h"

namespace diloco {
namespace {

std::string text_of(const InFrame& frame) { return {reinterpret_cast<const char*>(frame.payload.data()), frame.payload.size()}; }

}  // namespace

ParcelLine::ParcelLine(const std::string& endpoint, Seconds patience_s, const KeyFiles& keys)
    : line_(endpoint, monotonic_now() + patience_s, keys), patience_s_(patience_s) {
  asked_.type = MessageType::kDonorRequest;
}

std::string ParcelLine::donors_for(Incarnation recipient) { return exchange(MessageType::kDonorOffer, recipient); }
std::string ParcelLine::begin_snapshot(std::uint32_t colour) { return exchange(MessageType::kMarker, 0, colour); }

std::string ParcelLine::exchange(MessageType type, Incarnation incarnation, std::uint32_t colour) {
  line_.send(Header{.type = type, .incarnation = incarnation, .colour = colour, .transfer = ++asked_.transfer});
  const auto reply = answer(type, patience_s_);
  if (!reply) throw_silent();
  return text_of(*reply);
}

std::optional<InFrame> ParcelLine::answer(MessageType type, Seconds wait_s) {
  const TimePoint deadline = monotonic_now() + wait_s;
  while (auto frame = line_.next({type, MessageType::kDonorChunk}, deadline)) {
    if (frame->header.type == MessageType::kDonorChunk && frame->header.transfer != asked_.transfer) continue;  // given up
    if (!(frame->header.flags & kDonorEnd)) return frame;
    const std::string why = text_of(*frame);
    throw TransportError(is_clean_text(why, true) ? why : "it declines, for a reason that is no text");
  }
  return std::nullopt;
}

void ParcelLine::ask(Incarnation holder, std::uint16_t part, std::string name) {
  ++asked_.transfer;
  asked_.incarnation = holder;
  asked_.part = part;
  asked_.parts = static_cast<std::uint16_t>(part + 1);
  received_ = 0;
  total_.reset();
  grant(std::move(name));
}

void ParcelLine::grant(std::string name) {
  asked_.offset = received_ + kParcelWindowBytes;
  line_.send(asked_, std::move(name));
}

std::optional<InFrame> ParcelLine::next(Seconds wait_s) {
  auto chunk = answer(MessageType::kDonorChunk, wait_s);
  if (chunk) {
    const std::uint64_t total = total_.value_or(chunk->header.total), bytes = chunk->payload.size();
    if (chunk->header.offset != received_ || bytes != std::min(kParcelChunkBytes, total - received_)) {
      throw TransportError(fmt::format("it sent {} bytes at {} of a state chunk of {}; expected the whole chunk at {}", bytes,
                                       chunk->header.offset, total, received_));
    }
    total_ = total;
    received_ += bytes;
  }
  if (!whole()) grant({});  // also after a silence: the syncer sees that somebody still waits
  return chunk;
}

BufferPtr ParcelLine::read(std::string name, const std::function<void()>& while_waiting) {
  constexpr Seconds kSlice = 0.2;
  TimePoint heard = monotonic_now();
  BufferPtr parcel;
  for (ask(0, 0, std::move(name)); !whole();) {
    while_waiting();
    const auto chunk = next(std::min(kSlice, patience_s_));
    if (!chunk && monotonic_now() - heard >= patience_s_) throw_silent();
    if (!chunk) continue;
    heard = monotonic_now();
    if (!parcel) parcel = Buffer::make(*total_);
    std::copy(chunk->payload.begin(), chunk->payload.end(), parcel->data() + chunk->header.offset);
  }
  return parcel;
}

void ParcelLine::throw_silent() const {
  throw TransportError(fmt::format("no answer within {:g} s from the syncer at {}", patience_s_, line_.endpoint()));
}

}  // namespace diloco
