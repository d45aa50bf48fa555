// OBJECT_REQUEST and OBJECT_REPLY, which move ranges of named objects beside the rounds: weights, a snapshot, a donor's state and the
// model's extra files. docs/reference/protocol.md has the names and the rules.
#pragma once

#include <algorithm>
#include <cstdint>
#include <optional>
#include <string>
#include <string_view>

#include "diloco/fragment/layout.h"
#include "diloco/wire/frame.h"

namespace diloco {

constexpr std::uint64_t kObjectWindowBytes = 12 << 20;  // sent to a client, and not acknowledged
constexpr std::uint64_t kRelayWindowBytes = 4 << 20;    // asked of a learner, and not received
constexpr std::size_t kMostOpenRequests = 1024;
constexpr std::uint64_t kToTheEnd = std::uint64_t{1} << 62;

enum class ObjectVerb : std::uint8_t {
  kRead,
  kWrite,  // `data` belongs at `offset` of an object of `count` bytes.
  kRemove,
  kCredit,  // The client has received `offset` bytes of replies in all. There is no reply.
  kCancel,  // The open requests are given up. There is no reply.
};

enum class ObjectOutcome : std::uint8_t {
  kDone,
  kSkipped,  // The reader has that piece already, or a written piece does not continue the object.
  kRefused,  // The body says why, and another try may succeed.
  kFailed,   // The body says what is wrong with a file or its disk.
};

struct ObjectRequest {
  ObjectVerb verb = ObjectVerb::kRead;
  std::uint64_t id = 0;    // Its replies repeat it.
  Incarnation caller = 0;  // if a learner asks
  std::string name = {};
  std::uint64_t offset = 0, count = kToTheEnd;  // in bytes
  std::uint64_t stamp = 0;                      // the checksum of a piece of weights that the reader has, or of the written object
  Dtype dtype = Dtype::kF32;                    // to which weights are rounded; never kF64
  std::string data = {};

  // The size of the next reply, for an object of `size` bytes.
  std::uint64_t piece_bytes(std::uint64_t size) const { return std::min({kObjectPieceBytes, count, size - std::min(size, offset)}); }
  bool operator==(const ObjectRequest&) const = default;
};

OutFrame request_frame(const ObjectRequest& request);
// Returns nullopt, with the reason in `why`, if a field is out of range.
std::optional<ObjectRequest> decode_object_request(const Header& header, std::span<const std::byte> body, std::string* why);
// `size` is that of the whole object, or of as much as has been written.
OutFrame reply_frame(const ObjectRequest& request, ObjectOutcome outcome, std::string body = {}, std::uint64_t size = 0);

// Both remove a name's first segment and its slash. What is no number gives UINT64_MAX.
std::string_view pop_segment(std::string_view& name);
std::uint64_t pop_number(std::string_view& name);

}  // namespace diloco
