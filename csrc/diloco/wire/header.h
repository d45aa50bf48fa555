// The fixed binary header in front of every message: 144 bytes, little-endian, 64-bit sizes.
// Decoding never trusts: every field is bounds-checked, nothing is allocated, nothing is cast in place
// (received frames are unaligned).
#pragma once

#include <array>
#include <cstdint>
#include <optional>
#include <span>
#include <string>

#include "diloco/base/types.h"

namespace diloco {

constexpr std::uint32_t kMagic = 0x6f434c44;  // "DLCo"
constexpr std::uint16_t kProtocolVersion = 14;
constexpr std::size_t kHeaderBytes = 144;

enum class MessageType : std::uint8_t {
  kHello = 1,      // learner -> syncer, control, msgpack Hello: first message of every connection
  kWelcome = 2,    // syncer -> learner, control, msgpack Welcome
  kReject = 3,     // syncer -> peer, control, msgpack Reject: final, do not come back unchanged
  kRehello = 4,    // syncer -> peer: unknown session; introduce yourself again
  kStep = 5,       // learner -> syncer, control, fixed binary: one per boundary
  kHeartbeat = 6,  // both ways, control, msgpack Heartbeat (may be empty)
  kArm = 7,        // syncer -> learner, control, msgpack: fragments to keep staged
  kPull = 8,       // syncer -> learner, control, msgpack Pull: send a contribution (or your anchor)
  kCredit = 9,     // receiver -> sender, control, header only: `offset` = chunk bytes the sender may have sent
                   // in this session, `total` = chunk bytes received so far
  kBegin = 10,     // sender -> receiver, bulk, msgpack Begin: announces a transfer
  kChunk = 11,     // sender -> receiver, bulk, raw bytes: next piece of the transfer
  kLane = 12,      // learner -> syncer, bulk, msgpack Lane (empty but for parts of an island): binds this connection to
                   // `session` by `transfer` = token, as `lane` of `part` of `parts`; `offset` = bytes the syncer may send to a part
  kVerdict = 13,   // syncer -> learner, control, msgpack Verdict: a contribution was refused
  kGoodbye = 14,   // either way, control: leaves on purpose; a body is ignored
  kStatus = 15,    // monitor -> syncer, control: asks; needs no HELLO
  kStatusReply = 16,  // syncer -> monitor, control, JSON
  kMiss = 17,      // learner -> syncer, control, header only: nothing will come for the PULL of `fragment`
  kProbe = 18,     // monitor -> syncer, control, any bytes: asks for `total` bytes back; needs no HELLO
  kProbeReply = 19,  // syncer -> monitor, control: the bytes; or by its flags something else
  kCtlReply = 20,    // syncer -> operator, control, msgpack CtlReply
  kObjectRequest = 21,  // client -> syncer -> learner: a range of a named object (objects.h); needs no HELLO
  kObjectReply = 22,    // the way back, from a learner on its bulk connection: a piece of it; or by its flags something else
  kFinish = 36,      // control, header only. learner -> syncer: it makes no more steps, and has the rest of its work ready;
                     // syncer -> learner: do so after the present step, and take at most `offset` ms
  kFinishAck = 37,   // syncer -> learner, control: nothing more will be asked for; with kFinishSettled a text may follow
  kCtl = 38,         // operator -> syncer, control, msgpack Ctl: an order; needs no HELLO
  kLease = 39,       // learner -> shard 0, on a connection of its own, msgpack Lease: samples for `incarnation` to read
  kLeaseReply = 40,  // the way back, msgpack LeaseGrant
  kFigures = 41,     // learner -> shard 0, on a connection of its own, msgpack FigureReport of `incarnation`; back: kCtlReply
  kState = 42,       // launcher or learner -> syncer, header only: asks for what its decisions need; needs no HELLO
  kStateReply = 43,  // the way back, msgpack control::ShardState as one zstd frame of `total` bytes
  kSite = 44,        // launcher -> syncer, msgpack control::SiteMessage; needs no HELLO; back: kCtlReply
};
constexpr std::uint8_t kStateInDetail = 1;  // Header::flags of kState: the reply has the datasets and the details
// Header::flags of kProbe and kProbeReply.
constexpr std::uint8_t kProbeRun = 1;      // the body asked for, or sent, is that of a WELCOME: layout, plan, settings
constexpr std::uint8_t kProbeRefused = 2;  // reply: the body is a text, why; `offset` = ms until asking again makes sense
constexpr std::uint64_t kProbeFrameBytes = 256 << 10;  // payload of a kProbe, and what it may ask for
// Header::flags of kFinish, kFinishAck and kMiss.
constexpr std::uint8_t kFinishStays = 1;    // from a learner: it waits for its work to come back, for at most `offset` ms
constexpr std::uint8_t kFinishSettled = 1;  // ack: waiting longer is of no use; the body says why work is not merged, if any is not
constexpr std::uint8_t kFinishRunEnded = 2;  // ack, with kFinishSettled: the learner holds the final weights of the run
constexpr std::uint8_t kMissIdle = 1;       // lockstep: the steps of this window had no tokens
constexpr std::uint64_t kObjectPieceBytes = 256 << 10, kWrittenPieceBytes = 1 << 20;
const char* message_name(MessageType type);

constexpr std::uint8_t kPackedChunk = 1;  // The CHUNK's payload is entropy-coded (codec/entropy.h).

struct Header {
  MessageType type = MessageType::kHeartbeat;
  std::uint8_t flags = 0;
  std::uint16_t protocol = kProtocolVersion;
  SessionId session = 0;
  std::uint64_t epoch = 0;
  Incarnation incarnation = 0;
  FragmentId fragment = 0;
  std::uint32_t shard = 0;
  Version version = {};
  std::uint16_t lane = 0;
  std::uint16_t part = 0;   // of an island: of the rank this message comes from or goes to
  std::uint16_t parts = 1;
  std::uint8_t codec = 0;  // kPackedChunk, or 0
  std::uint32_t colour = 0;    // of the snapshot that the syncer holds, or that the learner recorded last; 0 = none
  std::uint64_t transfer = 0;  // id of a transfer within the session and direction; the lane token for kLane
  std::uint64_t offset = 0;    // first byte of a chunk; the granted total for kCredit
  std::uint64_t total = 0;     // bytes of the whole transfer
  std::uint64_t payload_bytes = 0;  // of this message
  std::uint64_t checksum = 0;       // xxh3-64 of this message's payload
  std::uint64_t others_tokens = 0;  // syncer -> learner, control: the run's tokens without those of this incarnation
  std::uint64_t run_clock = 0;      // likewise: the largest clock of a learner
  bool operator==(const Header&) const = default;
};

// Position of every field. Magic, protocol and type keep their places in every future
// version, and so do the size of the header and the bodies' being MessagePack maps of HELLO and REJECT: that is what
// lets two versions tell each other apart. Bytes not listed are reserved and zero.
namespace header_at {
constexpr std::size_t kMagicAt = 0, kProtocol = 4, kType = 6, kFlags = 7, kSession = 8, kEpoch = 16, kIncarnation = 24,
                      kFragment = 32, kShard = 36, kVersionEpoch = 40, kVersionN = 48, kLane = 56, kPart = 58,
                      kParts = 60, kCodec = 62, kReserved1 = 63, kColour = 64, kReserved2 = 68, kTransfer = 72,
                      kOffset = 80, kTotal = 88, kPayloadBytes = 96, kChecksum = 104, kOthersTokens = 112,
                      kRunClock = 120, kReserved3 = 128,
                      kHeaderChecksum = 136;  // xxh3-64 of bytes [0, 136)
}  // namespace header_at

std::array<std::byte, kHeaderBytes> encode_header(const Header& header);
// nullopt with the reason in `why`: wrong size, magic, unknown type, parts/part out of range, header checksum.
// A header of another protocol version decodes as long as its magic, size and HELLO/REJECT type hold, so that the
// refusal can name both versions; of its other fields nothing is checked and nothing may be believed.
std::optional<Header> decode_header(std::span<const std::byte> bytes, std::string* why);

// xxh3-64: Header::checksum of this payload.
std::uint64_t payload_checksum(std::span<const std::byte> payload);

// Largest payload a message of this type may have, before anything is known about the model (chunks: chunk_bytes).
std::uint64_t max_payload_bytes(MessageType type, std::uint64_t chunk_bytes);

}  // namespace diloco
