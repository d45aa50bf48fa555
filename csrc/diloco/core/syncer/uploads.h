// Receives contributions. It reassembles their chunks, has a worker check the numbers, and puts each valid one into its learner's mailbox,
// where it waits for a round. The parts from the ranks of an island are joined as they arrive, so later steps see an island as one learner.
// It owns the UploadNotes and the receive buffers, and calls Bootstrap, the BufferCheck and Verdicts.
#pragma once

#include <cstdint>
#include <optional>
#include <string>
#include <utility>

#include "diloco/core/syncer/bootstrap.h"
#include "diloco/core/syncer/buffer_check.h"

namespace diloco::syncer_core {

class Uploads : Component {
 public:
  Uploads(const Component& base, Bootstrap& bootstrap, BufferCheck& buffers, Verdicts& verdicts)
      : Component(base), bootstrap_(bootstrap), buffers_(buffers), verdicts_(verdicts) {}

  // Handles the message that announces an upload, before its chunks. A learner that breaks the protocol loses its session.
  void on_begin(Session& session, BulkLane& lane, const Header& header, const Begin& begin);
  // Handles one chunk, and returns whether its transfer has ended or failed.
  bool on_chunk(Session& session, BulkLane& lane, const Header& header, Bytes payload);
  // Handles a learner's answer that it has no contribution for a request. `idle` says that its steps had no tokens.
  void on_miss(Session& session, const BulkLane& lane, FragmentId p, bool idle);
  // Takes a worker's norms and finiteness check of a complete upload, and then accepts or refuses the contribution.
  void on_screen_done(const ScreenDone& done);
  // Gives the sender more flow-control credit, if it needs some and the bandwidth cap allows it.
  void grant(Session& session, BulkLane& lane);
  std::uint64_t idle_bytes() const { return arrivals_.idle_bytes(); }

 private:
  struct Implausible {
    std::string cause, text;
  };
  void on_transfer(Session& session, BulkLane& lane, const Header& header, Reassembly::Outcome outcome);
  void gather(Session& session, BulkLane& lane, const Header& header, const Begin& begin, bool keep);
  void give_up_gathering(Session& session, FragmentId p, PayloadKind kind, const std::string& why);
  Implausible implausible(const Contribution& contribution) const;
  std::string largest_tensor(const Contribution& contribution) const;

  Bootstrap& bootstrap_;
  BufferCheck& buffers_;
  Verdicts& verdicts_;
  BufferPool arrivals_;
};

}  // namespace diloco::syncer_core
