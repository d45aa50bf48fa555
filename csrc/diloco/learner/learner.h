// The learner shell: joins LearnerCore, a transport and a parameter store. One I/O thread owns the sockets; the
// training thread calls boundary(). Nothing in boundary() waits for the network, except in lockstep mode.
//
// Failures of the I/O thread are kept and thrown at the training thread's next call: ConfigError for a REJECT,
// TransportError for give_up_after_s. Losing the syncer is a state in stats(), not an error.
// After fork() the child's calls throw std::logic_error; the child never touches the sockets.
#pragma once

#include <functional>
#include <map>
#include <memory>
#include <optional>
#include <string>
#include <utility>
#include <vector>

#include "diloco/core/learner_core.h"
#include "diloco/core/object_desk.h"
#include "diloco/learner/parameter_store.h"
#include "diloco/learner/phases.h"
#include "diloco/learner/rank_group.h"
#include "diloco/learner/shared_anchors.h"
#include "diloco/transport/transport.h"

namespace diloco {

// One of several processes that train one copy of the model together. All of them make a Learner, call join(), boundary()
// at every step and close(), in step with each other. Rank 0 leads: it has the learner's core and account.
struct IslandMember {
  std::shared_ptr<RankGroup> group;
  Rank rank;
  Layout layout;  // unsharded, in the same order on all ranks; the store's tensors of these names have the shapes of `held`
  Part held;      // by tensor; empty if the island has one part
  // Of replicas that split the work, else both null. The store has this rank's rows, and after every adoption all ranks call
  // `exchange_rows` with what was adopted of the whole tensors.
  std::shared_ptr<SharedAnchors> anchors = {};
  std::function<void(std::span<const TensorRows>)> exchange_rows = {};
};

struct LearnerOptions {
  std::string syncer;                // "host:port", or that of every shard in order, separated by commas
  std::string learner_id;            // "" = random, with a notice
  std::string run_id;
  std::vector<Digest> kept;          // as in LearnerCoreOptions; write_anchor() must bring those weights before join()
  Source source = Source::kBare;     // likewise
  KeyFiles keys;                     // none: the connection is neither encrypted nor authenticated
  std::map<std::string, std::string> settings;  // insisted on
  FixedTensors fixed;                // of the whole model, also in an island
  Seconds give_up_after_s = 0.0;     // 0 = never
  std::uint64_t staging_bytes = 0;   // 0 = what the schedule asks for
  std::uint32_t staging_threads = 1;  // that stage and adopt at a boundary, the training thread among them
  std::string ledger_dir;            // "" = no ledger file
  Seconds linger_s = 2.0;            // close(): bound on sending what is queued
  bool gives_state = false;          // the caller looks after take_cut() and wanted_objects()
  std::optional<IslandMember> island;
  std::function<void(LogLevel, const std::string&)> log;  // called on the training thread only (from boundary() etc.)
  std::shared_ptr<PhaseObserver> phases;                  // may be null
};

struct BoundaryResult {
  std::vector<std::uint32_t> reset_inner_state;  // tensors (index in the store's layout) whose inner state must be reset
  std::uint32_t adopted = 0;                     // fragments adopted
  Seconds asked_to_finish = 0.0;                 // an operator or a rank wants finish(), in so much time, and close(); 0: nobody
  bool state_wanted = false;                     // take_cut() or wanted_objects() has something
  std::uint64_t tokens = 0;                      // counted at this boundary: in an island those of all ranks, of the last step
  Seconds step_wait_s = 0.0;                     // of the call, waiting for what the training itself had queued on its device
};

// Of a learner on a device: the size of its ring, how often the training thread has waited for a copy, and the jobs that its worker has.
struct DeviceCounts {
  std::uint64_t buffer_bytes = 0, waits = 0, backlog = 0;
  std::uint64_t kernel_passes = 0, host_passes = 0;  // stagings and adoptions, by where they were computed
};

// This process at the cut of a snapshot.
struct RecordedCut {
  struct Tensor {
    std::uint32_t index = 0;  // in the store's layout
    FragmentId fragment = 0;
    std::uint64_t step = 0;   // 0: anchor - local; else what was sent of it after that step, as the syncer decodes it
    BufferPtr values;         // dense f32
    std::optional<Rows> rows = {};  // of the store's tensor that the fragment has; none: all
  };
  Cut cut;
  std::vector<Tensor> tensors;  // none of a replica
};

// Of an island's rank: how long boundaries waited for the other ranks. They wait if the exchange that began one step ago
// has not ended, because a rank is more than a step behind; in lockstep always.
struct ExchangeWaits {
  std::uint64_t exchanges = 0, waited = 0;
  Seconds total_s = 0.0, longest_s = 0.0;
};

class Learner {
 public:
  // Copies the parameters into the anchor store and starts the I/O thread. `transport`: null = ZeroMQ to options.syncer.
  Learner(LearnerOptions options, std::shared_ptr<ParameterStore> store,
          std::unique_ptr<ClientTransport> transport = nullptr);
  ~Learner();  // close(0)
  Learner(const Learner&) = delete;

  // Waits until the syncer's weights have arrived and adopts them, at most `timeout_s`; true if they did. Returns early
  // with false when the syncer is unreachable. Throws ConfigError when refused. `interrupted` as for boundary().
  bool join(Seconds timeout_s, const std::function<void()>& interrupted = {});
  // After one real optimizer step. `interrupted` is polled while lockstep holds (may throw).
  BoundaryResult boundary(const Boundary& event, const std::function<void()>& interrupted = {});
  // For the syncer's status, with the next heartbeat. It does nothing on the ranks behind a leader. Any thread.
  void report_loss(double loss);
  void begin_activity(Activity activity);
  // Tells all learners that the script has ended the run, and whether any has. Only a rank with a core does either.
  void stop_early();
  bool has_stopped_early() const;
  // The same for a digest of the first inputs, which the syncer compares with those of other learners.
  void report_batches(std::uint64_t digest);
  void report_script(std::map<std::string, std::string> script);
  // Tells the syncer about the inner optimizer; Heartbeat explains the values.
  void report_optimizer(const OptimizerReported& optimizer);
  // `append` puts tensors behind those the store has: they are part of the model from now on, and are synchronised once the
  // run has them (core/syncer/growth.h). Training thread, between boundaries. Throws ConfigError for an island or several shards, and what
  // `append` throws; then nothing has changed.
  void grow(const std::function<void()>& append);
  // The store may have got a ring, because the model has moved to a device. Training thread, between boundaries.
  void use_ring(std::uint32_t staging_threads);
  // After the last step: has the syncer take what is not merged yet, and adopts what that needs, at most `within_s`. close()
  // follows. Does nothing on another thread than the training thread, or without a syncer. The ranks of an island call it
  // after the same step; if they do not, the log says so. `interrupted` as for boundary(). `stays`: as in FinishEvent.
  // False if it did nothing, or the ranks did not finish together.
  bool finish(Seconds within_s, const std::function<void()>& interrupted = {}, bool stays = false);
  // What boundary() would return as `asked_to_finish`, for a learner that waits in finish() and makes no steps.
  Seconds asked_to_finish() const;
  // One rank of an island is enough: the second boundary from now, at the latest, returns `asked_to_finish` on all. Any thread.
  void ask_ranks_to_finish(Seconds within_s);
  // Waits (bounded) until everything sent so far has reached the syncer and tells it goodbye. Idempotent.
  void close(Seconds flush_s);

  // For snapshots and learners that return (docs/reference/learners.md). Training thread; none of them waits.
  std::optional<RecordedCut> take_cut();               // once; in an island after the same boundary on all ranks
  bool snapshot_goes_on(std::uint32_t colour) const;  // false: nobody will ask for that record any more
  std::vector<WantedObject> wanted_objects() const;  // each until it is given or declined, or its reader has gone
  void give_object(std::uint64_t ticket, ConstBufferPtr object);
  void decline_object(std::uint64_t ticket, const std::string& why);
  std::uint64_t largest_fragment() const;              // elements, unsharded; 0 before the first WELCOME

  LearnerStats stats() const;  // ranks behind a leader count steps, tokens, adoptions and bytes only
  // The run's tokens and its budget (0: none). In an island they are the same on all ranks, and change at boundaries only.
  std::pair<std::uint64_t, std::uint64_t> budget() const;
  // For the next inner step. In an island it is the same on all ranks, and changes at boundaries only.
  InnerScale inner_scale() const;
  bool is_fitted() const;  // Whether the syncer's preset follows the reports of this rank's optimizer.
  // Tokens of the island's last step if no boundary has counted them yet. Waits until all ranks have made that step.
  std::uint64_t tokens_under_way(const std::function<void()>& interrupted = {});
  ExchangeWaits exchange_waits() const;
  DeviceCounts device_counts() const;  // any thread
  PhaseSums phase_sums() const;  // any thread
  std::string learner_id() const;
  Incarnation incarnation() const;
  // The tensor (index in the store's layout) as last received from the syncer, or as it was at construction. f32,
  // logical order, numel values. Any thread.
  void read_anchor(std::uint32_t tensor, float* out) const;
  // Ignores values of another size, with which the syncer refuses the learner anyway. Not for shared anchors.
  void write_anchor(std::uint32_t tensor, std::span<const float> values);
  // Tensors (index in the store's layout) that were added and the run does not have: this learner trains them alone.
  std::vector<std::uint32_t> beyond_run() const;
  // It grows when the anchors change, and is the same on all ranks of an island. Any thread.
  std::uint64_t anchor_changes() const;
  // The code and the message with which the syncer has sent this learner away. Both are empty if it has not. Any thread.
  std::pair<std::string, std::string> refusal() const;
  // The last one. There is none before the first, or on a rank behind a leader. Any thread.
  std::optional<Welcome> welcome() const;
  std::string describe() const;  // one paragraph: memory budget, plan, settings
  TransportCounters counters() const;

 private:
  struct Impl;
  std::unique_ptr<Impl> impl_;
};

}  // namespace diloco
