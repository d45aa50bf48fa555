// Holds this shard's part of a snapshot of the whole system, which is a coloured cut (Lai and Yang, 1987). While a shard holds a cut all
// its frames carry the snapshot's id, its colour, and whoever meets a newer colour records its state before it acts. Published versions
// never change, so a cut only pins them. docs/design/failures.md has the argument. It only reads the Leases.
#pragma once

#include <cstdint>
#include <map>
#include <optional>
#include <stdexcept>
#include <string>

#include "diloco/core/syncer/component.h"
#include "diloco/core/syncer/leases.h"

namespace diloco::syncer_core {

// Says why a client does not get an object. It never leaves the core.
struct NoObject : std::runtime_error {
  using std::runtime_error::runtime_error;
};

ConstBufferPtr text_object(const std::string& text);
// Describes a learner to those who may ask for its objects.
nlohmann::json holder_json(const Session& session);

class Snapshots : Component {
 public:
  Snapshots(const Component& base, const Leases& leases) : Component(base), leases_(leases) {}

  // Makes the peer the collector of a snapshot, and returns its index. Colour 0 begins a new one. Throws NoObject, as do the next two.
  ConstBufferPtr open(PeerId peer, std::uint64_t colour);
  void check_collector(PeerId peer) const;
  ConstBufferPtr object(const std::string& name) const;

  void meet_colour(std::uint32_t met);
  void heard(PeerId peer);
  void on_peer_gone(PeerId peer);
  // Discards a cut that nobody asks for, and returns its collector.
  std::optional<PeerId> drop_idle_cut();
  std::uint32_t held_colour() const { return cut_ ? cut_->colour : 0; }

 private:
  struct HeldCut {
    std::uint32_t colour = 0;
    std::map<std::string, ConstBufferPtr> objects;
    std::optional<PeerId> collector;
    TimePoint used_at = 0.0;
  };
  bool collects(PeerId peer) const { return cut_ && cut_->collector == peer; }
  void take_cut();

  const Leases& leases_;
  std::uint32_t colour_ = 0;  // the highest that is known to have been used
  std::optional<HeldCut> cut_;
};

}  // namespace diloco::syncer_core
