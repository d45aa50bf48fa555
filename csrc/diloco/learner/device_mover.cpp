#include "diloco/learner/device_mover.h"

#include <fmt/format.h>

#include <algorithm>
#include <stdexcept>
#include <utility>

#include "diloco/base/checksum.h"
#include "diloco/base/clock.h"
#include "diloco/base/codes.h"

namespace diloco {
namespace {

constexpr const char* kWithFeedback = "error_feedback keeps its residuals in host memory";
constexpr const char* kScattered = "the downlink is compressed, and this rank's shard of a tensor is not a range of its rows";

bool same_adoption(const AdoptFragment& a, const AdoptFragment& b) {
  return a.fragment == b.fragment && a.image == b.image && a.sent == b.sent && a.change == b.change && a.formula == b.formula &&
         a.blend_alpha == b.blend_alpha;
}

void take_checksums(const StageInto& into, const Parallel& parallel) {
  parallel(into.image->checksums.size(), [&](std::size_t chunk) {
    const auto rest = into.out.subspan(chunk * into.chunk_bytes);
    into.image->checksums[chunk] = checksum(rest.first(std::min<std::uint64_t>(into.chunk_bytes, rest.size())));
  });
}

}  // namespace

DeviceMover::DeviceMover(DeviceSlabs& slabs, std::mutex& anchor_mutex, Parallel parallel)
    : slabs_(slabs),
      anchor_mutex_(anchor_mutex),
      parallel_(std::move(parallel)),
      host_(slabs, parallel_),
      kernels_(slabs, host_),
      no_kernels_(kernels_.try_kernels()),
      capacity_(slabs.count() - KernelPasses::kScratchSlabs),
      job_of_slab_(capacity_) {
  worker_.wait(worker_.submit([this] { slabs_.bind_thread(); }));  // or its first call would open a context on the host's first GPU
}

void DeviceMover::pin(std::span<std::byte> pages) {
  if (!has_kernels()) return;
  try {
    pinned_.push_back(slabs_.pin(pages));
  } catch (const std::runtime_error& error) {
    say_once(fmt::format("the anchors cannot be pinned ({}), so copying them to {} takes CPU time", error.what(), device_name()));
  }
}

SlabPasses& DeviceMover::passes_for(const char* obstacle) {
  if (!has_kernels()) obstacle = no_kernels_.c_str();
  if (obstacle == nullptr) return kernels_;
  say_once(fmt::format("the CPU encodes or decodes the parameters on {}: {}. stats()[\"device_host_passes\"] counts how often",
                       device_name(), obstacle));
  return host_;
}

void DeviceMover::say_once(const std::string& text) {
  if (said_.insert(text).second) notices_.push_back({LogLevel::kWarning, coded("slow-device-path", text)});
}

void DeviceMover::stage(const StageInto& into, const std::vector<Item>& items) {
  prepared_.clear();
  staging_ = true;
  SlabPasses& passes = passes_for(into.loss.residual != nullptr || into.loss.left != nullptr ? kWithFeedback : nullptr);
  std::vector<Load> loads = loads_of(items, slabs_.elements());
  if (!loads.empty()) count_pass(passes);
  for (Load& load : loads) {
    const std::size_t slab = slabs_staged_++ % capacity_;
    if (!worker_.done(job_of_slab_[slab])) await_step(slab);
    await_job(job_of_slab_[slab]);
    slabs_.gather(slab, load.stretches());
    job_of_slab_[slab] = worker_.submit([&passes, into, slab, load = std::move(load)] {
      if (!passes.encode(into, load, slab) && into.image != nullptr) into.image->finite = false;
    });
  }
  note_slabs_wanted(slabs_staged_);
  if (into.image != nullptr) worker_.submit([this, into] { take_checksums(into, parallel_); });
}

void DeviceMover::finish() {
  if (slabs_staged_ > 0 && worker_.backlog() > 0) await_step((slabs_staged_ - 1) % capacity_);
  await_job(worker_.last());
  slabs_staged_ = 0;
  staging_ = false;
}

void DeviceMover::prepare(std::vector<Adoption> adoptions) {
  prepared_.clear();
  std::size_t taken = 0, wanted = 0;
  for (Adoption& adoption : adoptions) {
    const auto correctable = [&](const Item& item) { return has_correction(adoption.action, item.piece); };
    if (!std::ranges::all_of(adoption.items, correctable)) continue;
    std::vector<Load> loads = loads_of(adoption.items, slabs_.elements());
    wanted += loads.size();
    if (loads.empty() || taken + loads.size() > capacity_) continue;
    SlabPasses* passes = &passes_for(adoption.part_of_change ? kScattered : nullptr);
    const auto one =
        prepared_.emplace_back(std::make_shared<Prepared>(Prepared{std::move(adoption), {}, std::move(loads), taken, passes, 0}));
    one->job = worker_.submit([one] {
      const Adoption& given = one->adoption;
      one->decoded = given.action;
      if (given.part_of_change) one->decoded.image = given.part_of_change->decode(given.action.image->data());
      for (std::size_t i = 0; i < one->loads.size(); ++i) one->passes->correct(one->decoded, one->loads[i], one->first_slab + i);
    });
    for (std::size_t i = 0; i < one->loads.size(); ++i) job_of_slab_[taken++] = one->job;
  }
  note_slabs_wanted(wanted);
}

std::optional<AdoptFragment> DeviceMover::adopt_prepared(const AdoptFragment& action, std::size_t items) {
  const auto found = std::ranges::find_if(prepared_, [&](const auto& one) { return one->adoption.action.fragment == action.fragment; });
  if (found == prepared_.end()) return std::nullopt;
  const std::shared_ptr<Prepared> one = std::move(*found);
  prepared_.erase(found);
  if (!same_adoption(one->adoption.action, action) || one->adoption.items.size() != items) return std::nullopt;
  await_job(one->job);
  count_pass(*one->passes);
  for (std::size_t i = 0; i < one->loads.size(); ++i) slabs_.apply(one->first_slab + i, one->loads[i].stretches(), keep_of(action));
  {
    const std::lock_guard lock(anchor_mutex_);
    unsettled_.push_back(one);
  }
  worker_.submit([this] {
    const std::lock_guard lock(anchor_mutex_);
    settle_anchors();
  });
  return one->decoded;
}

void DeviceMover::settle_anchors() {
  for (const auto& one : std::exchange(unsettled_, {})) {
    for (const Load& load : one->loads) host_.advance_anchors(one->decoded, load);
  }
}

void DeviceMover::adopt_now(const AdoptFragment& action, const std::vector<Item>& items, bool scattered) {
  const std::vector<Load> loads = loads_of(items, slabs_.elements());
  if (loads.empty()) return;
  await_job(worker_.last());
  prepared_.clear();
  ++waits_;
  SlabPasses& passes = passes_for(scattered ? kScattered : nullptr);
  count_pass(passes);
  const bool reads_local = action.formula != AdoptFormula::kOverwrite;
  for (std::size_t first = 0; first < loads.size(); first += capacity_) {
    const std::size_t count = std::min(capacity_, loads.size() - first);
    for (std::size_t slab = 0; slab < count && reads_local; ++slab) slabs_.gather(slab, loads[first + slab].stretches());
    await_step(0);
    const std::lock_guard lock(anchor_mutex_);
    for (std::size_t slab = 0; slab < count; ++slab) {
      passes.adopt(action, loads[first + slab], slab);
      slabs_.apply(slab, loads[first + slab].stretches(), 0.0f);
    }
  }
}

// The scratch slabs grow with the ring.
void DeviceMover::note_slabs_wanted(std::size_t slabs) {
  if (slabs > capacity_) wanted_bytes_ = std::max(wanted_bytes_, ring_bytes() * slabs / capacity_);
}

void DeviceMover::await_step(std::size_t slab) {
  const TimePoint start = monotonic_now();
  slabs_.await_use(slab);
  step_wait_s_ += monotonic_now() - start;
}

void DeviceMover::await_job(HostWorker::Job job) {
  if (!worker_.done(job)) ++waits_;
  worker_.wait(job);
}

}  // namespace diloco
