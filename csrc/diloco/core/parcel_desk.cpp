#include "diloco/core/parcel_desk.h"

#include <algorithm>

namespace diloco {
namespace {

OutFrame answer_to(const Header& request) {
  OutFrame frame;
  frame.header = request;
  frame.header.type = MessageType::kDonorChunk;
  frame.header.flags = 0;
  frame.header.colour = 0;
  return frame;
}

}  // namespace

OutFrame no_parcel(const Header& request, const std::string& why) {
  OutFrame frame = answer_to(request);
  frame.header.flags = kDonorEnd;
  frame.body = why.substr(0, kParcelChunkBytes);
  return frame;
}

std::vector<OutFrame> ParcelDesk::on_request(const Header& header, std::span<const std::byte> name) {
  const std::uint64_t ticket = header.transfer;
  if (header.flags & kDonorEnd) {
    entries_.erase(ticket);
  } else if (const auto known = entries_.find(ticket); known != entries_.end()) {
    known->second.asked.offset = std::max(known->second.asked.offset, header.offset);
    return send(ticket);
  } else if (!name.empty()) {
    if (entries_.size() == kMostRequests) return {no_parcel(header, "too many ask at once")};
    entries_[ticket] = {header, {reinterpret_cast<const char*>(name.data()), name.size()}, nullptr, 0};
  }
  return {};
}

std::vector<ParcelRequest> ParcelDesk::wanted() const {
  std::size_t held = 0;
  for (const auto& [ticket, entry] : entries_) held += entry.parcel != nullptr;
  std::vector<ParcelRequest> out;
  for (const auto& [ticket, entry] : entries_) {
    if (entry.parcel || held + out.size() >= kMostParcels) continue;
    out.push_back({ticket, entry.name, entry.asked.flags & kDonorSnapshot ? entry.asked.colour : 0});
  }
  return out;
}

std::vector<OutFrame> ParcelDesk::give(std::uint64_t ticket, ConstBufferPtr parcel) {
  const auto at = entries_.find(ticket);
  if (at == entries_.end() || at->second.parcel) return {};
  at->second.parcel = std::move(parcel);
  return send(ticket);
}

std::vector<OutFrame> ParcelDesk::decline(std::uint64_t ticket, const std::string& why) {
  const auto entry = entries_.extract(ticket);
  if (!entry) return {};
  return {no_parcel(entry.mapped().asked, why)};
}

// An empty parcel is one empty chunk.
std::vector<OutFrame> ParcelDesk::send(std::uint64_t ticket) {
  Entry& entry = entries_.at(ticket);
  std::vector<OutFrame> frames;
  while (entry.parcel && entry.sent < entry.asked.offset) {
    const std::uint64_t total = entry.parcel->size();
    const std::uint64_t bytes = std::min({kParcelChunkBytes, total - entry.sent, entry.asked.offset - entry.sent});
    OutFrame& frame = frames.emplace_back(answer_to(entry.asked));
    frame.header.offset = entry.sent;
    frame.header.total = total;
    frame.slice = {entry.parcel, entry.sent, bytes};
    entry.sent += bytes;
    if (entry.sent < total) continue;
    entries_.erase(ticket);
    break;
  }
  return frames;
}

}  // namespace diloco
