// Stages and adopts parameters that live on a device. They pass through the ring of device_slabs.h, so the memory is fixed whatever
// the size of a fragment. A host worker has the arithmetic done beside the next step, by our kernels or else by the host's threads:
//
//   stage    the training stream copies the parameters into slabs. The worker has them encoded.
//   prepare  the worker has the correction of an adoption written into slabs.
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
#include <set>
#include <string>
#include <utility>
#include <vector>

#include "diloco/base/parallel.h"
#include "diloco/codec/parts.h"
#include "diloco/learner/device_slabs.h"
#include "diloco/learner/host_worker.h"
#include "diloco/learner/kernel_passes.h"

namespace diloco {

class DeviceMover {
 public:
  using Item = DeviceItem;
  struct Adoption {
    AdoptFragment action;
    std::vector<Item> items;
    std::optional<PartOfChange> part_of_change;  // decodes action.image first
  };

  // `anchor_mutex` is held while anchors are written.
  DeviceMover(DeviceSlabs& slabs, std::mutex& anchor_mutex, Parallel parallel);

  // ---- the training thread, without the anchor mutex ----

  // Lets the kernels fetch the anchors in these pages without the CPU. The pages outlive the mover.
  void pin(std::span<std::byte> pages);

  // Encodes the items into the payload and takes its checksums. What `into` points to is not to be touched until finish().
  void stage(const StageInto& into, const std::vector<Item>& items);
  bool under_way() const { return staging_; }
  void finish();

  // Replaces all earlier preparations. It leaves out those that do not fit into the ring, or that have no correction.
  void prepare(std::vector<Adoption> adoptions);
  // Carries out the action if it was prepared, and returns it with its image decoded by `part_of_change`.
  std::optional<AdoptFragment> adopt_prepared(const AdoptFragment& action, std::size_t items);
  // `scattered`: a PartOfChange has decoded the image.
  void adopt_now(const AdoptFragment& action, const std::vector<Item>& items, bool scattered);

  // Runs a job on the worker, behind all that has been begun.
  HostWorker::Job queue(std::function<void()> job) { return worker_.submit(std::move(job)); }

  Seconds step_wait_s() const { return step_wait_s_; }          // waited for what the training itself had queued on the device
  std::uint64_t wanted_bytes() const { return wanted_bytes_; }  // the ring that the largest boundary would have needed, if larger
  std::vector<Log> take_notices() { return std::exchange(notices_, {}); }  // each reason for a slower path, once

  // ---- any thread ----

  void settle_anchors();                          // with the anchor mutex: advances the anchors that the worker has not come to
  std::uint64_t waits() const { return waits_; }  // of the training thread, for the device or the worker
  void await_queued(HostWorker::Job job) { worker_.wait(job); }
  std::uint64_t backlog() const { return worker_.backlog(); }
  bool has_kernels() const { return no_kernels_.empty(); }
  // Stagings and adoptions, by where they were computed.
  std::uint64_t kernel_passes() const { return kernel_passes_; }
  std::uint64_t host_passes() const { return host_passes_; }
  std::string device_name() const { return slabs_.device_name(); }
  std::uint64_t ring_bytes() const { return slabs_.count() * slabs_.elements() * sizeof(float); }

 private:
  struct Prepared {
    Adoption adoption;
    AdoptFragment decoded;  // written by the worker
    std::vector<Load> loads;
    std::size_t first_slab = 0;
    SlabPasses* passes = nullptr;
    HostWorker::Job job = 0;
  };

  // `obstacle`: why the kernels cannot do this one, or null.
  SlabPasses& passes_for(const char* obstacle);
  void count_pass(const SlabPasses& passes) { ++(&passes == &host_ ? host_passes_ : kernel_passes_); }
  void say_once(const std::string& text);
  void note_slabs_wanted(std::size_t slabs);
  void await_step(std::size_t slab);
  void await_job(HostWorker::Job job);

  DeviceSlabs& slabs_;
  std::mutex& anchor_mutex_;
  const Parallel parallel_;
  HostPasses host_;
  KernelPasses kernels_;
  const std::string no_kernels_;  // why
  // Slabs for loads. They are as many without kernels, because replicas must agree on which adoptions are prepared.
  const std::size_t capacity_;
  std::vector<std::shared_ptr<void>> pinned_;

  std::vector<HostWorker::Job> job_of_slab_;  // the last one that uses it
  std::size_t slabs_staged_ = 0;              // since finish()
  bool staging_ = false;
  std::vector<std::shared_ptr<Prepared>> prepared_;
  std::vector<std::shared_ptr<Prepared>> unsettled_;  // under the anchor mutex: applied, and their anchors not advanced
  Seconds step_wait_s_ = 0.0;
  std::uint64_t wanted_bytes_ = 0;
  std::atomic<std::uint64_t> waits_ = 0, kernel_passes_ = 0, host_passes_ = 0;
  std::set<std::string> said_;
  std::vector<Log> notices_;
  HostWorker worker_;  // last, so that it ends before what its jobs use
};

}  // namespace diloco
