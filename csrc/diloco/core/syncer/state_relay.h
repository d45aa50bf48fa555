// Parcels from learners (core/parcel_desk.h) to a learner that returns, or to the operator who collects a snapshot. The syncer names the
// donors and passes requests and chunks on; it keeps none of the bytes, and rounds go first. Decoupled DiLoCo, App. E.3;
// docs/design/failures.md. It owns the transfers under way and this shard's cut for a snapshot, and only reads the Leases.
#pragma once

#include <cstdint>
#include <map>
#include <optional>
#include <string>

#include "diloco/core/parcel_desk.h"
#include "diloco/core/syncer/component.h"
#include "diloco/core/syncer/leases.h"

namespace diloco::syncer_core {

class StateRelay : Component {
 public:
  StateRelay(const Component& base, const Leases& leases) : Component(base), leases_(leases) {}

  void on_donor_offer(const FrameEvent& frame);
  void on_donor_request(const FrameEvent& frame);
  void on_donor_chunk(Session& session, const FrameEvent& frame);
  void serve();
  void on_reader_gone(PeerId peer);
  void on_donor_gone(SessionId donor, const std::string& why);
  void meet_colour(std::uint32_t met);
  void on_marker(const FrameEvent& frame);
  std::uint32_t held_colour() const { return cut_ ? cut_->colour : 0; }

 private:
  // Of one reader: the parcel that is on its way to it.
  struct Relay {
    Header asked;         // `offset`: the reader's credit
    SessionId donor = 0;  // 0: none is
    std::uint64_t ticket = 0;
    std::uint64_t granted = 0, passed = 0;  // bytes
  };
  // This shard as it was when it took a colour.
  struct HeldCut {
    std::uint32_t colour = 0;
    std::string contents;  // body of MARKER
    std::map<std::string, ConstBufferPtr> parcels;
    ParcelDesk desk;
    std::optional<PeerId> reader;
    TimePoint used_at = 0.0;
  };
  std::string unfit_donor(const Session& donor, const Session& recipient) const;
  void pass_credit(Relay& relay);
  void tell_donor(const Relay& relay, std::uint8_t flags, std::string name);
  void decline(PeerId reader, const Header& asked, const std::string& why);
  void withdraw(Relay& relay);
  void take_cut();
  void give_own_parcel(const FrameEvent& frame);
  void drop_idle_cut();

  const Leases& leases_;
  std::map<PeerId, Relay> relays_;  // of all who may ask for parcels
  std::uint64_t next_ticket_ = 1;
  std::uint32_t colour_ = 0;  // the highest that is known to have been used
  std::optional<HeldCut> cut_;
};

}  // namespace diloco::syncer_core
