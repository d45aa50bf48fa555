// Messages as they pass between a core and a transport.
#pragma once

#include <span>
#include <string>

#include "diloco/base/types.h"
#include "diloco/wire/header.h"

namespace diloco {

// A connection of a session: control, or one of the bulk lanes, kBulk being the first.
enum class Channel : std::uint16_t { kControl = 0, kBulk = 1 };
constexpr std::uint16_t kMaxLanes = 16;
constexpr std::size_t kChannels = 1 + kMaxLanes;
constexpr Channel bulk_channel(std::uint16_t lane) { return static_cast<Channel>(1 + lane); }
constexpr std::uint16_t lane_of(Channel bulk) { return static_cast<std::uint16_t>(static_cast<std::uint16_t>(bulk) - 1); }

// A client transport with several addresses numbers the channels of all shards in one row.
constexpr Channel in_row(std::uint32_t shard, Channel channel) { return static_cast<Channel>(shard * kChannels + static_cast<std::size_t>(channel)); }
constexpr std::uint32_t shard_in(Channel row) { return static_cast<std::uint32_t>(static_cast<std::size_t>(row) / kChannels); }
constexpr Channel channel_in(Channel row) { return static_cast<Channel>(static_cast<std::size_t>(row) % kChannels); }

// Outgoing message. At most one of body and slice is non-empty. The transport fills in header.payload_bytes, and
// header.checksum unless `checksum_known`.
struct OutFrame {
  Header header;
  std::string body;
  Slice slice;  // sent without a copy; the buffer must not change until the transport has released it
  bool checksum_known = false;

  std::span<const std::byte> payload() const { return body.empty() ? slice.bytes() : std::as_bytes(std::span(body)); }
};

}  // namespace diloco
