// Stages and adopts parameters that live on a device. They pass through the ring of device_slabs.h, so the memory is fixed whatever
// the size of a fragment. The arithmetic runs on a host worker, beside the next step:
//
//   stage    the training stream copies the parameters into slabs. The worker downloads and encodes them.
//   prepare  the worker writes the correction of an adoption into slabs and uploads them.
//   adopt    one boundary later, the training stream adds the slabs to the parameters. The worker advances the anchors.
//
// Each has the whole ring, so a boundary goes finish(), adoptions, stage(), prepare(). The training thread waits only for a copy that
// is larger than the ring, and for an adoption that was not prepared; that one has the bits of an adoption in host memory.
#pragma once

#include <atomic>
#include <cstdint>
#include <functional>
#include <memory>
#include <mutex>
#include <optional>
#include <utility>
#include <vector>

#include "diloco/base/parallel.h"
#include "diloco/codec/parts.h"
#include "diloco/learner/device_slabs.h"
#include "diloco/learner/host_worker.h"
#include "diloco/learner/pieces.h"

namespace diloco {

class DeviceMover {
 public:
  struct Item {
    Piece piece;
    std::optional<Piece> sent;  // adoption: the same elements in the contribution that was merged
    float* anchor = nullptr;    // of the piece's first element
  };
  struct Adoption {
    AdoptFragment action;
    std::vector<Item> items;
    std::optional<PartOfChange> part_of_change;  // decodes action.image first
  };

  // `anchor_mutex` is held while anchors are written.
  DeviceMover(DeviceSlabs& slabs, std::mutex& anchor_mutex, Parallel parallel);

  // ---- the training thread, without the anchor mutex ----

  // Encodes the items into the payload and takes its checksums. What `into` points to is not to be touched until finish().
  void stage(const StageInto& into, std::vector<Item> items);
  bool under_way() const { return staging_; }
  void finish();

  // Replaces all earlier preparations. It leaves out those that do not fit into the ring.
  void prepare(std::vector<Adoption> adoptions);
  // Carries out the action if it was prepared, and returns it with its image decoded by `part_of_change`.
  std::optional<AdoptFragment> adopt_prepared(const AdoptFragment& action, std::size_t items);
  void adopt_now(const AdoptFragment& action, const std::vector<Item>& items);

  // Runs a job on the worker, behind all that has been begun.
  HostWorker::Job queue(std::function<void()> job) { return worker_.submit(std::move(job)); }

  Seconds step_wait_s() const { return step_wait_s_; }          // waited for what the training itself had queued on the device
  std::uint64_t wanted_bytes() const { return wanted_bytes_; }  // the ring that the largest boundary would have needed, if larger

  // ---- any thread ----

  void settle_anchors();                          // with the anchor mutex: advances the anchors that the worker has not come to
  std::uint64_t waits() const { return waits_; }  // of the training thread, for the device or the worker
  void await_queued(HostWorker::Job job) { worker_.wait(job); }
  std::uint64_t backlog() const { return worker_.backlog(); }
  std::string device_name() const { return slabs_.device_name(); }
  std::uint64_t ring_bytes() const { return slabs_.count() * slabs_.elements() * sizeof(float); }

 private:
  // What one slab carries: stretches for the device, and the same elements in runs for the host's threads.
  struct Load {
    struct Run {
      std::size_t item = 0;
      std::uint64_t first = 0, count = 0, offset = 0;  // in the piece, and in the slab
    };
    std::vector<Stretch> stretches;
    std::vector<Run> runs;
    std::uint64_t elements = 0;
  };
  struct Prepared {
    Adoption adoption;
    AdoptFragment decoded;  // written by the worker
    std::vector<Load> loads;
    std::size_t first_slab = 0;
    HostWorker::Job job = 0;
  };
  using Pass = void (*)(const AdoptFragment&, const AdoptRun&);

  std::vector<Load> loads_of(const std::vector<Item>& items) const;
  void encode(const StageInto& into, const std::vector<Item>& items, const Load& load, const float* values);
  void run_pass(Pass pass, const AdoptFragment& action, const std::vector<Item>& items, const Load& load, float* values);
  void note_slabs_wanted(std::size_t slabs);
  void await_step(std::size_t slab);
  void await_job(HostWorker::Job job);

  DeviceSlabs& slabs_;
  std::mutex& anchor_mutex_;
  const Parallel parallel_;

  std::vector<HostWorker::Job> job_of_slab_;  // the last one that uses it
  std::size_t slabs_staged_ = 0;              // since finish()
  bool staging_ = false;
  std::vector<std::shared_ptr<Prepared>> prepared_;
  std::vector<std::shared_ptr<Prepared>> unsettled_;  // under the anchor mutex: applied, and their anchors not advanced
  Seconds step_wait_s_ = 0.0;
  std::uint64_t wanted_bytes_ = 0;
  std::atomic<std::uint64_t> waits_ = 0;
  HostWorker worker_;  // last, so that it ends before what its jobs use
};

}  // namespace diloco
