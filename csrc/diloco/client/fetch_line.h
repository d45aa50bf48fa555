// A download of the global weights from one shard (wire/fetch.h). The caller asks for many pieces ahead, and takes them in the same order.
// It blocks, and belongs to one thread at a time.
//
// Everything throws TransportError if the connection ends, the syncer refuses or answers wrongly, or `timeout` has passed.
#pragma once

#include <deque>
#include <optional>
#include <string>

#include "diloco/client/monitor_line.h"
#include "diloco/wire/fetch.h"
#include "diloco/wire/messages.h"

namespace diloco {

class FetchLine {
 public:
  // Connects, and asks for the run. It also throws if no learner has joined yet, and ConfigError for a malformed endpoint or key file.
  FetchLine(const std::string& endpoint, Seconds timeout, const KeyFiles& keys = {});

  const Welcome& run() const { return run_; }
  // At most kFetchOpenPieces may be open. The pieces of a fragment follow each other in their order.
  void ask(const Fetch& piece);
  // The answer to the oldest open request. Its payload is empty if the piece is held. All pieces of a fragment have one version.
  InFrame take();

 private:
  InFrame next();

  const Seconds timeout_;
  const TimePoint deadline_;
  MonitorLine line_;
  Welcome run_;
  std::deque<Fetch> open_;
  std::optional<Header> last_;
};

}  // namespace diloco
