#include "diloco/core/object_desk.h"

#include <utility>

namespace diloco {

OutFrame ObjectDesk::Entry::reply(ObjectOutcome outcome, const std::string& why) const {
  OutFrame frame = reply_frame(unsent, outcome, why.substr(0, kObjectPieceBytes), object ? object->size() : 0);
  frame.header.session = header.session;
  frame.header.incarnation = header.incarnation;
  return frame;
}

std::vector<OutFrame> ObjectDesk::on_request(const Header& header, std::span<const std::byte> body) {
  std::string why;
  const auto request = decode_object_request(header, body, &why);
  if (!request || request->verb != ObjectVerb::kRead) {
    entries_.erase(header.transfer);
  } else if (const auto known = entries_.find(request->id); known != entries_.end()) {
    known->second.unsent.count += request->count;
    return send(request->id);
  } else if (!request->name.empty()) {
    entries_[request->id] = {header, *request};
    if (entries_.size() > kMostRequests) return decline(request->id, "too many ask at once");
  }
  return {};
}

std::vector<WantedObject> ObjectDesk::wanted() const {
  std::size_t held = 0;
  for (const auto& [ticket, entry] : entries_) held += entry.object != nullptr;
  std::vector<WantedObject> out;
  for (const auto& [ticket, entry] : entries_) {
    if (entry.object || held + out.size() >= kMostObjects) continue;
    std::string_view name = entry.unsent.name;
    const std::uint32_t snapshot = pop_segment(name) == "snapshot" ? entry.header.colour : 0;
    out.push_back({ticket, std::string(name), snapshot});
  }
  return out;
}

std::vector<OutFrame> ObjectDesk::give(std::uint64_t ticket, ConstBufferPtr object) {
  const auto at = entries_.find(ticket);
  if (at == entries_.end() || at->second.object) return {};
  at->second.object = std::move(object);
  return send(ticket);
}

std::vector<OutFrame> ObjectDesk::decline(std::uint64_t ticket, const std::string& why) {
  const auto entry = entries_.extract(ticket);
  if (!entry) return {};
  return {entry.mapped().reply(ObjectOutcome::kRefused, why)};
}

std::vector<OutFrame> ObjectDesk::send(std::uint64_t ticket) {
  Entry& entry = entries_.at(ticket);
  std::vector<OutFrame> frames;
  while (entry.object && entry.unsent.count > 0) {
    const std::uint64_t size = entry.object->size(), bytes = entry.unsent.piece_bytes(size);
    frames.emplace_back(entry.reply(ObjectOutcome::kDone)).slice = {entry.object, std::min(size, entry.unsent.offset), bytes};
    entry.unsent.offset += bytes;
    entry.unsent.count -= bytes;
    if (entry.unsent.offset < size) continue;
    entries_.erase(ticket);
    break;
  }
  return frames;
}

}  // namespace diloco
