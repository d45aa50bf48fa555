#include "diloco/core/outbox.h"

#include <algorithm>

#include "diloco/codec/entropy.h"

namespace diloco {
namespace {

// Replaces the chunk's bytes by packed ones, if those are fewer.
void pack(const Image& image, std::uint64_t chunk_bytes, OutFrame& chunk) {
  const bool is_ready = !image.packed.empty() && image.chunk_bytes == chunk_bytes;
  const ConstBufferPtr packed = is_ready ? image.packed.at(chunk.header.offset / chunk_bytes) : pack_chunk(chunk.slice.bytes());
  if (!packed) return;
  chunk.slice = {packed, 0, packed->size()};
  chunk.header.codec = kPackedChunk;
  chunk.checksum_known = false;
}

}  // namespace

void Outbox::reset(std::uint64_t granted, std::uint64_t window) {
  waiting_.clear();
  sending_.reset();
  offset_ = 0;
  next_id_ = 1;
  credit_.reset(granted, window);
}

std::optional<std::uint64_t> Outbox::push(Transfer transfer) {
  for (auto& waiting : waiting_) {
    if (waiting.fragment == transfer.fragment && waiting.kind == transfer.kind) {
      const std::uint64_t replaced = waiting.tag;
      waiting = std::move(transfer);
      return replaced;
    }
  }
  // One without bytes delays nobody. Behind long ones, a newer version that has bytes would replace it.
  const auto has_bytes = [](const Transfer& one) { return one.total > 0; };
  const auto place = has_bytes(transfer) ? waiting_.end() : std::ranges::find_if(waiting_, has_bytes);
  waiting_.insert(place, std::move(transfer));
  return std::nullopt;
}

bool Outbox::waits(FragmentId fragment) const {
  return std::any_of(waiting_.begin(), waiting_.end(), [&](const Transfer& waiting) { return waiting.fragment == fragment; });
}

bool Outbox::drop(FragmentId fragment) {
  return std::erase_if(waiting_, [&](const Transfer& waiting) { return waiting.fragment == fragment; }) > 0;
}

Outbox::Batch Outbox::take(const Header& header, std::uint64_t chunk_bytes, std::uint32_t lanes, std::uint64_t at_most) {
  Batch batch;
  const std::uint64_t before = credit_.sent();
  const auto frame_of = [&](MessageType type) {
    OutFrame frame{header, {}, {}};
    frame.header.type = type;
    frame.header.fragment = sending_->fragment;
    frame.header.version = sending_->version;
    frame.header.transfer = next_id_;
    frame.header.total = sending_->total;
    return frame;
  };
  while (credit_.sent() - before < at_most) {
    if (!sending_) {
      if (waiting_.empty()) return batch;
      sending_ = std::move(waiting_.front());
      waiting_.pop_front();
      offset_ = 0;
      OutFrame begin = frame_of(MessageType::kBegin);
      begin.body = *sending_->begin;
      const std::uint64_t chunks = (sending_->total + chunk_bytes - 1) / chunk_bytes;
      for (std::uint32_t lane = 1; lane < lanes && lane < chunks; ++lane) {
        batch.frames.push_back(begin);
        batch.frames.back().header.lane = static_cast<std::uint16_t>(lane);
      }
      batch.frames.push_back(std::move(begin));
    }
    while (offset_ < sending_->total) {
      const std::uint64_t size = std::min(chunk_bytes, sending_->total - offset_);
      if (!credit_.allows(size) || credit_.sent() - before >= at_most) return batch;
      OutFrame chunk = frame_of(MessageType::kChunk);
      chunk.header.lane = static_cast<std::uint16_t>(offset_ / chunk_bytes % lanes);
      chunk.header.offset = offset_;
      if (sending_->image.bytes) {
        chunk.slice = {sending_->image.bytes, offset_, size};
        if (!sending_->image.checksums.empty() && sending_->image.chunk_bytes == chunk_bytes) {
          chunk.header.checksum = sending_->image.checksums.at(offset_ / chunk_bytes);
          chunk.checksum_known = true;
        }
      } else {
        auto copy = Buffer::make(size);
        sending_->read(offset_, {copy->data(), size});
        chunk.slice = {std::move(copy), 0, size};
      }
      if (sending_->packs) pack(sending_->image, chunk_bytes, chunk);
      credit_.spend(chunk.slice.size);
      offset_ += size;
      batch.frames.push_back(std::move(chunk));
    }
    batch.finished.push_back({sending_->tag, credit_.sent()});
    sending_.reset();
    ++next_id_;
  }
  return batch;
}

}  // namespace diloco
