// Moves objects to and from clients (wire/objects.h). Each client's requests are answered in their order, piece by piece and within its
// window. A learner's pieces and those of a file only pass through. It calls the Objects and the Snapshots.
#pragma once

#include <cstdint>
#include <deque>
#include <list>
#include <memory>
#include <optional>
#include <string>

#include "diloco/core/syncer/objects.h"

namespace diloco::syncer_core {

class Transfers : Component {
 public:
  Transfers(const Component& base, Snapshots& snapshots) : Component(base), snapshots_(snapshots), objects_(base, snapshots) {}

  void on_request(const FrameEvent& frame);
  void on_reply(const Session& holder, const FrameEvent& frame);
  void on_file_served(const FileServed& served);
  void on_peer_gone(PeerId peer);
  void on_holder_gone(SessionId holder, const std::string& why);
  void serve();                 // answers what has waited for a turn, for the first weights or for bandwidth_cap_bytes_per_s
  TimePoint next_look() const;  // when time alone gives serve() something to do

 private:
  struct Pinned {
    FragmentId fragment = 0;
    Version version = {};
    ConstBufferPtr weights = nullptr;
  };
  struct Client {
    PeerId peer = 0;
    std::deque<ObjectRequest> open = {};    // The range of the first one shrinks as it is answered.
    std::uint64_t open_bytes = 0;           // of their names and data
    std::optional<ObjectPlace> place = {};  // of the first one
    std::uint64_t ticket = 0, awaited = 0;  // its id at a learner or the disk, and the bytes that are asked for there
    std::uint64_t sent = 0, received = 0;
    TimePoint active_at = 0.0;
    Pinned pinned = {};                               // until their last piece is answered, so that it gets one version
    std::shared_ptr<const RunModel> model = nullptr;  // that its requests refer to
  };

  Client* with_ticket(std::uint64_t ticket);
  bool advance(Client& client);
  bool send_weights(Client& client);
  bool ask_learner(Client& client);
  bool ask_disk(Client& client);
  void tell_holder(const Client& client, const ObjectRequest& request);
  void answer(Client& client, OutFrame reply);
  void finish_request(Client& client);
  void charge(std::uint64_t up, std::uint64_t down);
  const Client* in_the_way() const;
  void cut_readers_of_other_models();
  void cut(PeerId peer, const std::string& why);

  Snapshots& snapshots_;
  Objects objects_;
  std::list<Client> clients_;    // in the order of their next turns
  std::deque<Client*> readers_;  // of weights. Only the first max_full_transfers are served, which bounds the pinned versions.
  TokenBucket share_;            // of bandwidth_cap_bytes_per_s. It is half of that, so that neither clients nor rounds starve.
  bool waits_for_share_ = false;
  std::uint64_t next_ticket_ = 1;
  int at_disk_ = 0;  // requests
};

}  // namespace diloco::syncer_core
