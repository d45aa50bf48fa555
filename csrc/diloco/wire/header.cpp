#include "diloco/wire/header.h"

#include <algorithm>
#include <cstring>
#include <type_traits>

#include "diloco/base/checksum.h"

namespace diloco {
namespace {

namespace at = header_at;

template <typename T>
void put(std::array<std::byte, kHeaderBytes>& out, std::size_t offset, T value) {
  static_assert(std::is_unsigned_v<T> || std::is_enum_v<T>);
  for (std::size_t i = 0; i < sizeof(T); ++i) {
    out[offset + i] = static_cast<std::byte>(static_cast<std::uint64_t>(value) >> (8 * i));
  }
}

template <typename T>
T get(std::span<const std::byte> in, std::size_t offset) {
  static_assert(std::is_unsigned_v<T> || std::is_enum_v<T>);
  std::uint64_t value = 0;
  for (std::size_t i = 0; i < sizeof(T); ++i) {
    value |= std::to_integer<std::uint64_t>(in[offset + i]) << (8 * i);
  }
  return static_cast<T>(value);
}

bool all_zero(std::span<const std::byte> bytes) {
  return std::all_of(bytes.begin(), bytes.end(), [](std::byte b) { return b == std::byte{0}; });
}

std::nullopt_t refuse(std::string* why, std::string text) {
  if (why) *why = std::move(text);
  return std::nullopt;
}

// Calls visit(position, field) for every field. Each is as wide on the wire as in the struct.
template <typename H, typename Visit>
void each_field(H& h, Visit visit) {
  visit(at::kProtocol, h.protocol);
  visit(at::kType, h.type);
  visit(at::kFlags, h.flags);
  visit(at::kSession, h.session);
  visit(at::kEpoch, h.epoch);
  visit(at::kIncarnation, h.incarnation);
  visit(at::kFragment, h.fragment);
  visit(at::kShard, h.shard);
  visit(at::kVersionEpoch, h.version.epoch);
  visit(at::kVersionN, h.version.n);
  visit(at::kLane, h.lane);
  visit(at::kPart, h.part);
  visit(at::kParts, h.parts);
  visit(at::kCodec, h.codec);
  visit(at::kColour, h.colour);
  visit(at::kTransfer, h.transfer);
  visit(at::kOffset, h.offset);
  visit(at::kTotal, h.total);
  visit(at::kPayloadBytes, h.payload_bytes);
  visit(at::kChecksum, h.checksum);
  visit(at::kOthersTokens, h.others_tokens);
  visit(at::kRunClock, h.run_clock);
}

struct MessageInfo {
  MessageType type;
  const char* name;
  std::uint64_t max_payload_bytes;
};

constexpr std::uint64_t kKiB = 1024, kMiB = 1024 * 1024;
constexpr MessageInfo kMessages[] = {
    {MessageType::kHello, "HELLO", 16 * kMiB},  // names and shapes of every tensor
    {MessageType::kWelcome, "WELCOME", 32 * kMiB},  // the same, plan and settings
    {MessageType::kReject, "REJECT", 64 * kKiB},
    {MessageType::kRehello, "REHELLO", 0},
    {MessageType::kStep, "STEP", kMiB},
    {MessageType::kHeartbeat, "HEARTBEAT", 64 * kKiB},
    {MessageType::kArm, "ARM", kMiB},
    {MessageType::kPull, "PULL", 4 * kKiB},
    {MessageType::kCredit, "CREDIT", 0},
    {MessageType::kBegin, "BEGIN", 2 * kMiB},  // a line per incarnation ever merged
    {MessageType::kChunk, "CHUNK", 0},  // the settings say
    {MessageType::kLane, "LANE", 4 * kMiB},  // a box of every tensor
    {MessageType::kVerdict, "VERDICT", 64 * kKiB},
    {MessageType::kGoodbye, "GOODBYE", 64 * kKiB},
    {MessageType::kStatus, "STATUS", 4 * kKiB},
    {MessageType::kStatusReply, "STATUS_REPLY", 32 * kMiB},
    {MessageType::kMiss, "MISS", 0},
    {MessageType::kProbe, "PROBE", kProbeFrameBytes},
    {MessageType::kProbeReply, "PROBE_REPLY", 32 * kMiB},  // may be a WELCOME's body
    {MessageType::kCtlReply, "CTL_REPLY", 64 * kKiB},
    {MessageType::kObjectRequest, "OBJECT_REQUEST", kWrittenPieceBytes + kKiB},  // or a name with a line per tensor of a fragment
    {MessageType::kObjectReply, "OBJECT_REPLY", kObjectPieceBytes},
    {MessageType::kFinish, "FINISH", 0},
    {MessageType::kFinishAck, "FINISH_ACK", 4 * kKiB},
    {MessageType::kCtl, "CTL", 64 * kKiB},
    {MessageType::kLease, "LEASE", kMiB},
    {MessageType::kLeaseReply, "LEASE_REPLY", 4 * kMiB},  // a line per learner
    {MessageType::kFigures, "FIGURES", 64 * kKiB},
    {MessageType::kState, "STATE", 0},
    {MessageType::kStateReply, "STATE_REPLY", 32 * kMiB},
    {MessageType::kSite, "SITE", 64 * kKiB},
};

MessageInfo info_of(MessageType type) {
  const auto* found = std::ranges::find(kMessages, type, &MessageInfo::type);
  return found == std::end(kMessages) ? MessageInfo{type, "unknown", 0} : *found;
}

}  // namespace

const char* message_name(MessageType type) { return info_of(type).name; }

std::array<std::byte, kHeaderBytes> encode_header(const Header& h) {
  std::array<std::byte, kHeaderBytes> out{};
  put(out, at::kMagicAt, kMagic);
  each_field(h, [&](std::size_t offset, auto field) { put(out, offset, field); });
  put(out, at::kHeaderChecksum, checksum({out.data(), at::kHeaderChecksum}));
  return out;
}

std::optional<Header> decode_header(std::span<const std::byte> received, std::string* why) {
  if (received.size() != kHeaderBytes) {
    return refuse(why, "a header has " + std::to_string(kHeaderBytes) + " bytes, this one " +
                           std::to_string(received.size()));
  }
  std::array<std::byte, kHeaderBytes> copy;
  std::memcpy(copy.data(), received.data(), kHeaderBytes);
  const std::span<const std::byte> bytes(copy);
  if (get<std::uint32_t>(bytes, at::kMagicAt) != kMagic) {
    return refuse(why, "bad magic number: not a message of this protocol");
  }
  Header h;
  each_field(h, [&]<typename T>(std::size_t offset, T& field) { field = get<T>(bytes, offset); });
  if (h.protocol != kProtocolVersion) {
    if (h.type == MessageType::kHello || h.type == MessageType::kReject) return h;
    return refuse(why, "protocol version " + std::to_string(h.protocol) + ", expected " +
                           std::to_string(kProtocolVersion) + ", in a message that is neither HELLO nor REJECT");
  }
  if (get<std::uint64_t>(bytes, at::kHeaderChecksum) != checksum(bytes.first(at::kHeaderChecksum))) {
    return refuse(why, "header checksum does not match: damaged on the way");
  }
  if (std::strcmp(message_name(h.type), "unknown") == 0) {
    return refuse(why, "unknown message type " + std::to_string(static_cast<int>(h.type)));
  }
  if (h.parts == 0 || h.part >= h.parts) {
    return refuse(why, "part " + std::to_string(h.part) + " of " + std::to_string(h.parts) + " does not exist");
  }
  if (bytes[at::kReserved1] != std::byte{0} || !all_zero(bytes.subspan(at::kReserved2, 4)) ||
      !all_zero(bytes.subspan(at::kReserved3, at::kHeaderChecksum - at::kReserved3))) {
    return refuse(why, "reserved header bytes are not zero");
  }
  return h;
}

std::uint64_t payload_checksum(std::span<const std::byte> payload) { return checksum(payload); }

std::uint64_t max_payload_bytes(MessageType type, std::uint64_t chunk_bytes) {
  return type == MessageType::kChunk ? chunk_bytes : info_of(type).max_payload_bytes;
}

}  // namespace diloco
