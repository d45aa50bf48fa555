#include "diloco/learner/device_mover.h"

#include <algorithm>
#include <utility>

#include "diloco/base/checksum.h"
#include "diloco/base/clock.h"
#include "diloco/codec/codec.h"

namespace diloco {
namespace {

constexpr std::uint64_t kStretchAlignment = 16;  // elements, so that the device reads and writes whole vectors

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
    : slabs_(slabs), anchor_mutex_(anchor_mutex), parallel_(std::move(parallel)), job_of_slab_(slabs.count()) {}

// A piece is cut only at multiples of kernels::kBlock, where every codec can begin anew.
std::vector<DeviceMover::Load> DeviceMover::loads_of(const std::vector<Item>& items) const {
  std::vector<Load> loads;
  for (std::size_t item = 0; item < items.size(); ++item) {
    const Piece& piece = items[item].piece;
    for (std::uint64_t first = 0; first < piece.numel;) {
      const std::uint64_t rest = piece.numel - first;
      if (loads.empty() || slabs_.elements() - loads.back().elements < std::min(rest, kernels::kBlock)) loads.emplace_back();
      Load& load = loads.back();
      const std::uint64_t room = slabs_.elements() - load.elements;
      const std::uint64_t count = rest <= room ? rest : room / kernels::kBlock * kernels::kBlock;
      load.stretches.push_back({piece.tensor, piece.first + first, count, load.elements});
      for (std::uint64_t at = 0; at < count; at += kRunElements) {
        load.runs.push_back({item, first + at, std::min(kRunElements, count - at), load.elements + at});
      }
      load.elements += (count + kStretchAlignment - 1) / kStretchAlignment * kStretchAlignment;
      first += count;
    }
  }
  return loads;
}

void DeviceMover::stage(const StageInto& into, std::vector<Item> items) {
  prepared_.clear();
  staging_ = true;
  std::vector<Load> loads = loads_of(items);
  const auto shared = std::make_shared<const std::vector<Item>>(std::move(items));
  for (Load& load : loads) {
    const std::size_t slab = slabs_staged_++ % slabs_.count();
    if (!worker_.done(job_of_slab_[slab])) await_step(slab);
    await_job(job_of_slab_[slab]);
    slabs_.gather(slab, load.stretches);
    job_of_slab_[slab] = worker_.submit([this, into, shared, slab, load = std::move(load)] {
      slabs_.download(slab, load.elements);
      slabs_.await_transfer(slab);
      encode(into, *shared, load, slabs_.host(slab));
    });
  }
  note_slabs_wanted(slabs_staged_);
  if (into.image != nullptr) worker_.submit([this, into] { take_checksums(into, parallel_); });
}

void DeviceMover::encode(const StageInto& into, const std::vector<Item>& items, const Load& load, const float* values) {
  std::atomic<bool> finite = true;
  parallel_(load.runs.size(), [&](std::size_t i) {
    const Load::Run& run = load.runs[i];
    const Item& item = items[run.item];
    const Loss loss = loss_of(into, item.piece, run.first);
    const kernels::Values difference{item.anchor + run.first, values + run.offset, loss.residual, loss.left};
    std::byte* out = &into.out[item.piece.byte_offset + codec_bytes(item.piece.codec, run.first)];
    if (!encode_checked(item.piece.codec, difference, loss.at, run.count, loss.seed, out)) finite = false;
  });
  if (!finite && into.image != nullptr) into.image->finite = false;
}

void DeviceMover::finish() {
  if (slabs_staged_ > 0 && worker_.backlog() > 0) await_step((slabs_staged_ - 1) % slabs_.count());
  await_job(worker_.last());
  slabs_staged_ = 0;
  staging_ = false;
}

void DeviceMover::prepare(std::vector<Adoption> adoptions) {
  prepared_.clear();
  std::size_t taken = 0, wanted = 0;
  for (Adoption& adoption : adoptions) {
    std::vector<Load> loads = loads_of(adoption.items);
    wanted += loads.size();
    if (loads.empty() || taken + loads.size() > slabs_.count()) continue;
    const auto one = prepared_.emplace_back(std::make_shared<Prepared>(Prepared{std::move(adoption), {}, std::move(loads), taken, 0}));
    one->job = worker_.submit([this, one] {
      const Adoption& given = one->adoption;
      one->decoded = given.action;
      if (given.part_of_change) one->decoded.image = given.part_of_change->decode(given.action.image->data());
      for (std::size_t i = 0; i < one->loads.size(); ++i) {
        const std::size_t slab = one->first_slab + i;
        slabs_.await_transfer(slab);
        run_pass(write_correction, one->decoded, given.items, one->loads[i], slabs_.host(slab));
        slabs_.upload(slab, one->loads[i].elements);
      }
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
  for (std::size_t i = 0; i < one->loads.size(); ++i) slabs_.apply(one->first_slab + i, one->loads[i].stretches, keep_of(action));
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
    for (const Load& load : one->loads) run_pass(advance_anchor, one->decoded, one->adoption.items, load, nullptr);
  }
}

void DeviceMover::adopt_now(const AdoptFragment& action, const std::vector<Item>& items) {
  const std::vector<Load> loads = loads_of(items);
  if (loads.empty()) return;
  await_job(worker_.last());
  prepared_.clear();
  ++waits_;
  const bool reads_local = action.formula != AdoptFormula::kOverwrite;
  for (std::size_t first = 0; first < loads.size(); first += slabs_.count()) {
    const std::size_t count = std::min(slabs_.count(), loads.size() - first);
    for (std::size_t slab = 0; slab < count && reads_local; ++slab) {
      slabs_.gather(slab, loads[first + slab].stretches);
      slabs_.download(slab, loads[first + slab].elements);
    }
    await_step(0);
    const std::lock_guard lock(anchor_mutex_);
    for (std::size_t slab = 0; slab < count; ++slab) {
      const Load& load = loads[first + slab];
      slabs_.await_transfer(slab);
      run_pass(adopt_run, action, items, load, slabs_.host(slab));
      slabs_.upload(slab, load.elements);
      slabs_.apply(slab, load.stretches, 0.0f);
    }
  }
}

void DeviceMover::run_pass(Pass pass, const AdoptFragment& action, const std::vector<Item>& items, const Load& load, float* values) {
  parallel_(load.runs.size(), [&](std::size_t i) {
    const Load::Run& part = load.runs[i];
    const Item& item = items[part.item];
    AdoptRun run(action, item.piece, item.sent ? &*item.sent : nullptr, part.first, part.count);
    run.anchor = item.anchor + part.first;
    if (values != nullptr) run.local = values + part.offset;
    pass(action, run);
  });
}

void DeviceMover::note_slabs_wanted(std::size_t slabs) {
  if (slabs > slabs_.count()) wanted_bytes_ = std::max<std::uint64_t>(wanted_bytes_, slabs * slabs_.elements() * sizeof(float));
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
