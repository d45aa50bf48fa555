#include "diloco/core/reassembly.h"

#include <algorithm>
#include <cstring>
#include <utility>

#include <fmt/format.h>

#include "diloco/codec/entropy.h"
#include "diloco/kernels/kernels.h"

namespace diloco {
namespace {

// A transfer of this size does not stay in the caches until it is read, so it is written past them.
constexpr std::uint64_t kStreamFromBytes = 4 << 20;

}  // namespace

void Reassembly::reset(std::uint32_t lanes, std::uint64_t chunk_bytes) {
  lanes_.assign(lanes, {});
  chunk_bytes_ = chunk_bytes;
  open_.clear();
}

Reassembly::Outcome Reassembly::begin(const Header& header, const Begin& begin, std::uint64_t expected_bytes,
                                      bool keep, BufferPool& pool, Sink sink) {
  if (std::string error = enter(header); !error.empty()) return {std::move(error), {}, {}};
  if (header.total != expected_bytes) {
    return {fmt::format("BEGIN announces {} bytes for fragment {}; the plan says {}", header.total, begin.fragment, expected_bytes),
            {}, {}};
  }
  Open& open = open_[header.transfer] = {begin, nullptr, {}, header.total, header.total};
  if (keep) open.bytes = pool.make(header.total);
  open.sink = std::move(sink);
  return header.total == 0 ? finish(header.transfer) : Outcome{};
}

Reassembly::Outcome Reassembly::follow(const Header& header) {
  const Open& open = open_.at(header.transfer);
  if (header.total != open.total || header.fragment != open.begin.fragment) {
    return {fmt::format("BEGIN of transfer {} on lane {}: {} bytes of fragment {}; on another lane {} of {}", header.transfer,
                        header.lane, header.total, header.fragment, open.total, open.begin.fragment), {}, {}};
  }
  return {enter(header), {}, {}};
}

// A BEGIN on its lane.
std::string Reassembly::enter(const Header& header) {
  Lane& lane = lanes_.at(header.lane);
  if (lane.transfer != 0) {
    return fmt::format("BEGIN of transfer {} while transfer {} is at byte {} of {}", header.transfer, lane.transfer, lane.at,
                       open_.at(lane.transfer).total);
  }
  if (header.transfer <= lane.last) {
    return fmt::format("BEGIN repeats transfer {}; the last one was {}", header.transfer, lane.last);
  }
  if (header.codec != 0) {
    return fmt::format("BEGIN claims codec {}; element types follow from the settings, codec is 0", header.codec);
  }
  const std::uint64_t first = header.lane * chunk_bytes_;
  if (header.lane > 0 && first >= header.total) {
    return fmt::format("BEGIN of transfer {} on lane {}, which has no chunk of its {} bytes", header.transfer, header.lane,
                       header.total);
  }
  lane = {header.total > 0 ? header.transfer : 0, header.transfer, first};
  return {};
}

Reassembly::Outcome Reassembly::chunk(const Header& header, std::span<const std::byte> payload) {
  Lane& lane = lanes_.at(header.lane);
  if (lane.transfer == 0) return {"CHUNK without BEGIN", {}, {}};
  if (header.codec > kPackedChunk) return {fmt::format("CHUNK claims codec {}; expected 0 or 1", header.codec), {}, {}};
  if (header.transfer != lane.transfer) {
    return {fmt::format("CHUNK of transfer {} inside transfer {}", header.transfer, lane.transfer), {}, {}};
  }
  Open& open = open_.at(lane.transfer);
  if (header.offset != lane.at) return {fmt::format("CHUNK at byte {}; expected {}", header.offset, lane.at), {}, {}};
  if (header.total != open.total) {
    return {fmt::format("CHUNK changes the total from {} to {}", open.total, header.total), {}, {}};
  }
  if (payload.empty()) return {"empty CHUNK", {}, {}};
  if (payload.size() > open.total - lane.at) {
    return {fmt::format("CHUNK of {} bytes runs over the end: {} of {} are in", payload.size(), lane.at, open.total), {}, {}};
  }
  const std::uint64_t whole = std::min(chunk_bytes_, open.total - lane.at);
  if (header.codec == kPackedChunk) {
    thread_local std::vector<std::byte> unpacked;  // A syncer has too many sessions for a buffer in each.
    unpacked.resize(whole);
    if (whole == 0 || !unpack_chunk(payload, unpacked)) return {fmt::format("packed CHUNK does not hold {} bytes", whole), {}, {}};
    payload = unpacked;
  }
  if (lanes_.size() > 1 && payload.size() != whole) {
    return {fmt::format("CHUNK of {} bytes at byte {}; with {} lanes it has {}", payload.size(), lane.at, lanes_.size(), whole),
            {}, {}};
  }
  if (open.sink) open.sink(lane.at, payload);
  if (open.bytes && open.total >= kStreamFromBytes) kernels::stream(payload.data(), payload.size(), open.bytes->data() + lane.at);
  else if (open.bytes) std::memcpy(open.bytes->data() + lane.at, payload.data(), payload.size());
  open.left -= payload.size();
  lane.at += lanes_.size() > 1 ? lanes_.size() * chunk_bytes_ : payload.size();
  if (lane.at >= open.total) lane.transfer = 0;
  return open.left == 0 ? finish(header.transfer) : Outcome{};
}

Reassembly::Outcome Reassembly::finish(std::uint64_t transfer) {
  Open whole = std::move(open_.extract(transfer).mapped());
  return {{}, std::move(whole.begin), std::move(whole.bytes)};
}

bool Reassembly::arriving(FragmentId fragment, PayloadKind kind) const {
  return std::any_of(open_.begin(), open_.end(), [&](const auto& entry) {
    return entry.second.bytes && entry.second.begin.fragment == fragment && entry.second.begin.kind == kind;
  });
}

std::uint64_t Reassembly::bytes_held() const {
  std::uint64_t bytes = 0;
  for (const auto& [transfer, open] : open_) bytes += open.bytes ? open.bytes->size() : 0;
  return bytes;
}

}  // namespace diloco
