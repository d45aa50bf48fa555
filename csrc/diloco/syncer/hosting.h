// What a shard does differently in a run whose sites host shards. docs/design/failures.md#hosted-shards has the whole picture.
//
// A *parked* shard has no weights in memory and admits no learner. It serves its stored files, so that another site can copy them, and
// sends everybody else on to that site once it is told where that is.
//
// A *hosted* shard runs at a joined site, and merges only while it has a lease from the first site. When the lease has expired, the
// first site can start the shard itself, and knows that there are not two.
#pragma once

#include <cstdint>
#include <optional>
#include <string>
#include <vector>

#include "diloco/transport/transport.h"
#include "diloco/wire/control_messages.h"

namespace diloco {

struct HostingOptions {
  bool parked = false;
  std::string moved_to, host_key_file;            // of a parked shard: the host's address, and its .public file
  std::optional<control::Assignment> assignment;  // of a hosted shard; its leases must name it
  std::vector<std::string> spare_dirs = {};       // of a hosted shard: state directories for its last weights, if its own disk is full

  bool is_active() const { return parked || assignment; }
};

// The clock of leases. It keeps running while the process is stopped or the machine is suspended.
Seconds time_since_boot();

// It decides which frames reach the syncer's core.
class HostingGate {
 public:
  // `key_file` is the shard's own. Throws ConfigError.
  HostingGate(HostingOptions options, const std::string& key_file);

  // Returns the reply to a frame that the core must not get.
  std::optional<OutFrame> intercept(const InFrame& frame, Seconds now);
  bool has_expired(Seconds now) const { return leased_until_ && now >= *leased_until_; }
  std::optional<control::LeaseState> lease(Seconds now) const;
  // Returns the status with the lease under the key `hosted`.
  std::string completed(const std::string& status, Seconds now) const;

 private:
  std::optional<OutFrame> take_lease(const InFrame& frame, Seconds now);

  HostingOptions options_;
  std::string place_;  // the text of a kMoved
  std::optional<Seconds> leased_until_;
};

}  // namespace diloco
