// Puts the chunks of one direction of a session back together. Chunk k of a transfer comes on lane k modulo the number of
// lanes, and what comes on one lane comes in order (a TCP stream; the sender finishes what it began), so there a gap, an
// overlap, a duplicate or a BEGIN out of place is a protocol violation and costs the sender the connection. With several
// lanes one may be transfers ahead of another: then several are open, and the later one may be complete first; how many is for
// the caller to bound. A lane is a transfer's only if it brings a chunk of it, so what all lanes have left behind is whole.
// Nothing is allocated before the announced size has been checked against the negotiated one.
//
// The caller sees to it that header.lane is the lane the message came on.
#pragma once

#include <cstdint>
#include <functional>
#include <map>
#include <optional>
#include <span>
#include <string>
#include <vector>

#include "diloco/base/buffer_pool.h"
#include "diloco/base/types.h"
#include "diloco/wire/header.h"
#include "diloco/wire/messages.h"

namespace diloco {

class Reassembly {
 public:
  struct Outcome {
    std::string error;                // not empty: protocol violation
    std::optional<Begin> complete;    // the whole transfer is here
    BufferPtr bytes;                  // with complete; null if it was skipped
  };

  // Forgets everything. With several lanes, or if it is packed, every chunk but a transfer's last has `chunk_bytes`; else any size.
  void reset(std::uint32_t lanes = 1, std::uint64_t chunk_bytes = 0);
  std::uint64_t chunk_bytes() const { return chunk_bytes_; }

  // This BEGIN is the same transfer's as one that came on another lane: for follow(), not for begin().
  bool begun(const Header& header) const { return open_.contains(header.transfer); }
  Outcome follow(const Header& header);
  // `expected_bytes` is the negotiated size of this kind of payload. `keep` false: no bytes come with `complete`;
  // its chunks are counted and dropped. The bytes come from the pool. `sink` (may be null) sees them as they come.
  using Sink = std::function<void(std::uint64_t offset, std::span<const std::byte> bytes)>;
  Outcome begin(const Header& header, const Begin& begin, std::uint64_t expected_bytes, bool keep, BufferPool& pool,
                Sink sink = nullptr);
  Outcome chunk(const Header& header, std::span<const std::byte> payload);

  bool arriving(FragmentId fragment, PayloadKind kind) const;  // and kept
  std::uint64_t bytes_held() const;

 private:
  struct Open {
    Begin begin;
    BufferPtr bytes;
    Sink sink;
    std::uint64_t total = 0, left = 0;
  };
  struct Lane {
    std::uint64_t transfer = 0;  // whose chunks it is bringing; 0 = none
    std::uint64_t last = 0;      // transfer begun on it
    std::uint64_t at = 0;        // offset of its next chunk
  };
  std::string enter(const Header& header);
  Outcome finish(std::uint64_t transfer);

  std::vector<Lane> lanes_ = std::vector<Lane>(1);
  std::uint64_t chunk_bytes_ = 0;
  std::map<std::uint64_t, Open> open_;  // by transfer
};

}  // namespace diloco
