// The SUPPLEMENT message, with which the files that learners add to the weights travel. docs/reference/protocol.md describes it.
#pragma once

#include <cstdint>

namespace diloco {

// They are the flags of a request and of its reply.
enum class SupplementVerb : std::uint8_t { kList, kGet, kPut, kRemove };
enum class SupplementOutcome : std::uint8_t { kDone, kLater, kRefused, kNotWanted };

constexpr std::uint64_t kSupplementPieceBytes = 1 << 20;

}  // namespace diloco
