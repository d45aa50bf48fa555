// FETCH: the global weights for clients without a session, such as `diloco export`. Each reader has its own queue of requests, its own
// window and its own version of the fragment that it is reading. Only max_full_transfers are served at a time, which bounds the memory
// that they hold. It calls no component.
#pragma once

#include <deque>
#include <list>
#include <memory>
#include <string>

#include "diloco/core/syncer/component.h"
#include "diloco/wire/fetch.h"

namespace diloco::syncer_core {

class Fetches : Component {
 public:
  explicit Fetches(const Component& base) : Component(base) {}

  void on_fetch(const FrameEvent& frame);
  void on_peer_gone(PeerId peer);
  void serve();                 // answers what has waited for a turn, for the first weights or for bandwidth_cap_bytes_per_s
  TimePoint next_look() const;  // when time alone gives serve() something to do

 private:
  struct Reader {
    PeerId peer = 0;
    TimePoint active_at = 0.0;
    std::deque<Fetch> open = {};
    std::deque<std::uint64_t> sent = {};  // the sizes of the pieces without a receipt
    std::uint64_t under_way = 0;          // their sum
    FragmentId fragment = 0;
    Version version = {};
    ConstBufferPtr weights = nullptr;  // of that fragment and version, until their last piece has been answered
    bool knows_run = false;
    std::shared_ptr<const RunModel> model = nullptr;  // that its requests refer to
  };

  std::string take(Reader& reader, const Fetch& fetch);
  void refuse_readers_of_other_models();
  bool answer_next(Reader& reader);
  const Reader* in_the_way() const;
  void reply(PeerId peer, const Fetch& fetch, OutFrame frame, Version version = {});
  void refuse(PeerId peer, const std::string& why);

  std::list<Reader> served_, waiting_;
  TokenBucket share_;  // of bandwidth_cap_bytes_per_s. It is half of that, so that neither readers nor rounds starve.
};

}  // namespace diloco::syncer_core
