// A shard of the syncer in simulated time: its core, and workers that only take time.
#pragma once

#include <cstdint>
#include <optional>

#include "diloco/core/syncer_core.h"
#include "diloco/forecast/agenda.h"
#include "diloco/forecast/stand_in.h"

namespace diloco::forecast {

class ShardNode {
 public:
  // What a shard needs of the run around it.
  class Peers {
   public:
    virtual ~Peers() = default;
    virtual void send(SendTo& frame) = 0;
    virtual void cut(PeerId peer) = 0;
    virtual void has_merged() = 0;
  };

  ShardNode(Agenda& agenda, StandIn& model, Peers& peers, const RunSetup& setup, std::uint32_t index, std::uint32_t shards);

  // It continues from what it has stored.
  void start_at(std::size_t site);
  void stop();
  void feed(const SyncerEvent& event);

  std::uint32_t index() const { return index_; }
  bool runs() const { return core_.has_value(); }
  std::size_t site() const { return site_; }
  Seconds merging_s() const { return merging_s_; }  // in all, until now
  double most_held_bytes() const { return model_.scale() * static_cast<double>(most_held_); }
  double stored_bytes() const;
  double run_steps() const;  // that it counts, without those that are written off

 private:
  void carry_out(SyncerAction& action);
  void answer_at(TimePoint time, SyncerEvent answer);
  void merge(const RunMerge& work);
  void store(const Persist& version);

  Agenda& agenda_;
  StandIn& model_;
  Peers& peers_;
  const RunSetup& setup_;
  std::uint32_t index_, shards_;
  std::size_t site_ = 0;
  std::optional<SyncerCore> core_;
  Deadline tick_;
  std::uint64_t incarnation_ = 0, most_held_ = 0;
  SavedRun stored_;
  TimePoint idle_at_ = 0.0;
  Seconds merging_s_ = 0.0;
};

}  // namespace diloco::forecast
