// The way up, from BEGIN to the mailbox: what arrives, and whether it may count. What the ranks of an island send is put together in the
// unsharded layout as it arrives; from there on an island is a learner like any other. It owns the UploadNotes and the receive buffers, and
// calls Bootstrap, the BufferCheck and Verdicts.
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

  void on_begin(Session& session, BulkLane& lane, const Header& header, const Begin& begin);
  bool on_chunk(Session& session, BulkLane& lane, const Header& header, Bytes payload);
  void on_miss(Session& session, const BulkLane& lane, FragmentId p, bool idle);
  void on_screen_done(const ScreenDone& done);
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
