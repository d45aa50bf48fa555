// FETCH and FETCH_REPLY, with which a client without a session downloads the global weights. A request is a header alone, and requests
// are answered in their order. docs/reference/protocol.md has the rules.
#pragma once

#include <cstdint>
#include <optional>
#include <string>

#include "diloco/fragment/layout.h"
#include "diloco/wire/header.h"

namespace diloco {

constexpr std::uint64_t kFetchPieceElements = 1 << 16;
constexpr std::uint64_t kFetchWindowBytes = 12 << 20;  // sent and not acknowledged, before packing
constexpr std::size_t kFetchOpenPieces = 1024;         // without an answer, or without the receipt for it

// It travels in Header::flags.
enum class FetchKind : std::uint8_t {
  kPiece = 0,    // The reply has the elements. If it is shorter than they are, they are packed (codec/exponents.h).
  kHeld = 1,     // The request has a checksum. The reply is empty if that is right, and otherwise a kPiece.
  kRun = 2,      // The reply has the body of a WELCOME, or nothing before the first learner.
  kReceipt = 3,  // The oldest kPiece that has had no receipt has arrived. There is no reply.
  kRefused = 4,  // Only a reply. Its body says why, and the connection ends.
};

struct Fetch {
  FetchKind kind = FetchKind::kPiece;
  FragmentId fragment = 0;
  std::uint64_t first = 0, count = 0;  // elements of the fragment
  Dtype dtype = Dtype::kF32;           // to which they are rounded; never kF64
  std::uint64_t held = 0;              // the checksum of the client's bytes
  std::size_t width() const { return dtype == Dtype::kF32 ? 4 : 2; }
  std::uint64_t bytes() const { return count * width(); }
  bool operator==(const Fetch&) const = default;
};

Header fetch_header(const Fetch& fetch, MessageType type = MessageType::kFetch);
// Reads a request. Returns nullopt, with the reason in `why`, if a field is out of range.
std::optional<Fetch> decode_fetch(const Header& header, std::string* why);

}  // namespace diloco
