// A learner's end of the bulk transfers of one session: what it still has to upload, and the versions that are arriving, both under
// credit. A learner has one for each shard of the syncer, and so has every rank of an island that has a connection. It calls nothing.
#pragma once

#include <cstdint>
#include <functional>
#include <optional>

#include "diloco/core/learner_core.h"
#include "diloco/core/outbox.h"
#include "diloco/core/reassembly.h"

namespace diloco {

// The BEGIN of a copy that answers the PULL. It was made against `base`, and has so many steps that are not merged yet.
Begin contribution_for(const Pull& pull, const Version& base, std::uint64_t steps);

class BulkLink {
 public:
  using ReadAnchor = std::function<void(FragmentId fragment, std::uint64_t offset, std::span<std::byte> out)>;
  struct Credit {  // what a CREDIT says
    std::uint64_t granted = 0, received = 0;
  };

  // Forgets all transfers. The syncer has been granted `window` bytes, and has granted nothing.
  void reset(std::uint64_t window);
  // With the settings of the session: each side may have a window under way.
  void open(const Settings& settings);

  // Returns the tag of a waiting contribution that this one replaces.
  std::optional<std::uint64_t> queue_contribution(Begin begin, const StagedImage& image, std::uint64_t tag = 0);
  // Its tag is kAnchorTag | fragment. `read` must outlive the transfer.
  void queue_anchor(FragmentId p, const Version& version, Clock clock, std::uint64_t bytes, const ReadAnchor& read,
                    const MergedTable& merged = {}, Digest digest = 0);
  void grant(std::uint64_t total) { uplink_.grant(total); }
  Outbox::Batch take(const Header& header, std::uint64_t chunk_bytes) { return uplink_.take(header, chunk_bytes, lanes_); }
  bool flushed() const { return uplink_.idle(); }

  // Of a BEGIN that repeats, on another lane, one that has come already; none for a new transfer.
  std::optional<Reassembly::Outcome> follow(const Header& header);
  // `keep`: false for a version that is known already.
  Reassembly::Outcome begin(const Header& header, const Begin& begin, std::uint64_t bytes, bool keep, BufferPool& pool) {
    return downlink_.begin(header, begin, bytes, keep, pool);
  }
  Reassembly::Outcome chunk(const Header& header, Bytes payload);
  // What to announce now, if anything. The end of every version is announced, because the syncer measures its round trip by it.
  std::optional<Credit> credit(bool version_ended);
  std::uint64_t arriving_bytes() const { return downlink_.bytes_held(); }

 private:
  std::uint32_t lanes_ = 1;
  Outbox uplink_;
  Reassembly downlink_;
  ReceiverCredit downlink_credit_;
};

}  // namespace diloco
