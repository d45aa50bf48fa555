#include "diloco/learner/mover.h"

#include <fmt/format.h>
#include <unistd.h>

#include <algorithm>
#include <cstring>
#include <functional>
#include <stdexcept>
#include <utility>

#include "diloco/codec/codec.h"
#include "diloco/core/digest.h"

namespace diloco {
namespace {

constexpr std::uint64_t kAlignFloats = 16;  // 64 bytes

}  // namespace

Mover::Mover(std::shared_ptr<ParameterStore> store, Parallel parallel, std::shared_ptr<SharedAnchors> shared)
    : store_(std::move(store)), parallel_(std::move(parallel)), shared_(std::move(shared)) {
  if (shared_) pages_.push_back(shared_->memory());
  use_ring();
  grow();
}

bool Mover::use_ring() {
  if (device_ || store_->slabs() == nullptr) return false;
  auto made = std::make_unique<DeviceMover>(*store_->slabs(), anchor_mutex_, parallel_);
  for (const std::span<std::byte> pages : pages_) made->pin(pages);
  const std::lock_guard lock(anchor_mutex_);
  device_ = std::move(made);
  published_device_ = device_.get();
  return true;
}

// They get pages of their own, which a device can pin now or when the model moves there.
float* Mover::allocate_anchors(std::uint64_t numel) {
  const auto page = static_cast<std::size_t>(::sysconf(_SC_PAGESIZE));
  std::size_t bytes = (numel * sizeof(float) / page + 1) * page, room = bytes + page;
  void* first = anchors_.emplace_back(Buffer::make(room))->data();
  pages_.emplace_back(static_cast<std::byte*>(std::align(page, bytes, first, room)), bytes);
  if (device_) device_->pin(pages_.back());
  return static_cast<float*>(first);
}

std::unique_lock<std::mutex> Mover::lock_anchors() {
  while (true) {
    const HostWorker::Job begun = begun_;
    await_meeting(begun);
    std::unique_lock lock(anchor_mutex_);
    if (begun != begun_) continue;
    if (device_) device_->settle_anchors();
    return lock;
  }
}

void Mover::await_meeting(HostWorker::Job meeting) {
  if (meeting != 0) device_->await_queued(meeting);
}

void Mover::begin_adopting(bool late, const std::function<void()>& interrupted) {
  if (!late) return shared_->begin_writing(interrupted);
  last_meeting_ = begun_ = device_->queue([this] { shared_->begin_writing({}); });
}

void Mover::end_adopting(bool late) {
  if (!late) return shared_->end_writing();
  last_meeting_ = device_->queue([this] { shared_->end_writing(); });
}

std::vector<DeviceMover::Item> Mover::device_items(Pieces pieces, Pieces sent) {
  std::vector<DeviceMover::Item> items;
  for (std::size_t i = 0; device_ && i < pieces.size(); ++i) {
    if (!store_->on_device(pieces[i].tensor)) continue;
    items.push_back({pieces[i], i < sent.size() ? std::optional(sent[i]) : std::nullopt, anchor(pieces[i])});
  }
  return items;
}

std::size_t Mover::grow() {
  const Layout& layout = store_->layout();
  check_layout(layout);
  const auto known = static_cast<std::uint32_t>(anchor_of_.size());
  std::vector<std::uint64_t> offsets;
  std::uint64_t next = 0;
  for (std::uint32_t i = known; i < layout.tensors.size(); ++i) {
    const TensorSpec& spec = layout.tensors[i];
    const std::uint64_t n = spec.numel();
    offsets.push_back(next);
    next += (n + kAlignFloats - 1) / kAlignFloats * kAlignFloats;
    index_.emplace(spec.name, i);
  }
  for (std::uint32_t i = known; i < layout.tensors.size(); ++i) {
    for (const std::string& alias : layout.tensors[i].aliases) index_.emplace(alias, i);
  }
  float* first = shared_ ? nullptr : allocate_anchors(next);
  const std::lock_guard lock(anchor_mutex_);
  for (std::uint32_t i = known; i < layout.tensors.size(); ++i) {
    anchor_of_.push_back({shared_ ? shared_->own(i) : first + offsets[i - known], layout.tensors[i].numel()});
    store_->read(i, anchor(i));
  }
  add_buffers(known);
  return known;
}

Digest Mover::digest_of_anchors() {
  Digest digest = 0;
  const std::vector<TensorSpec>& tensors = store_->layout().tensors;
  for (std::uint32_t i = 0; i < tensors.size(); ++i) digest += digest_of_tensor(tensors[i].name, {anchor(i), tensors[i].numel()});
  return digest;
}

std::uint64_t Mover::anchor_bytes() const {
  std::uint64_t bytes = 0;
  for (const BufferPtr& anchors : anchors_) bytes += anchors->size();
  if (shared_) bytes += store_->layout().numel() * sizeof(float);
  return bytes;
}

void Mover::append_pieces(const Layout& run, const PayloadLayout& payload, std::vector<Piece>* out) const {
  for (const Segment& segment : payload.segments) {
    const std::string& name = run.tensors.at(segment.tensor).name;
    const auto found = index_.find(name);
    if (found == index_.end()) {
      throw std::logic_error(fmt::format("the run's parameter '{}' is not in this learner's model", name));
    }
    out->push_back({found->second, segment.codec, segment.numel, segment.byte_offset, segment.element_offset, segment.rows,
                    segment.first, 0, 0, segment.buffer, segment.halved, precision_of(run.tensors[segment.tensor].dtype)});
  }
}

void Mover::read_anchor(const Layout& run, const PayloadLayout& payload, std::uint64_t offset,
                        std::span<std::byte> out) {
  std::fill(out.begin(), out.end(), std::byte{0});  // the gaps between segments
  const std::uint64_t end = offset + out.size();
  for (const Segment& segment : payload.segments) {
    const std::uint64_t first = std::max(offset, segment.byte_offset);
    const std::uint64_t last = std::min(end, segment.byte_offset + segment.numel * sizeof(float));
    if (first >= last) continue;
    const auto found = index_.find(run.tensors.at(segment.tensor).name);
    if (found == index_.end()) continue;
    const auto lock = lock_anchors();
    const auto* bytes = reinterpret_cast<const std::byte*>(anchor(found->second) + segment.first);
    std::memcpy(out.data() + (first - offset), bytes + (first - segment.byte_offset), last - first);
  }
}

void Mover::copy_anchor(std::uint32_t tensor, float* out) {
  if (shared_) {
    await_meeting(last_meeting_);
    std::ranges::copy(shared_->whole(tensor), out);
    return;
  }
  const auto lock = lock_anchors();
  const Anchor& anchor = anchor_of_.at(tensor);
  std::copy_n(anchor.values, anchor.numel, out);
}

void Mover::write_anchor(std::uint32_t tensor, std::span<const float> values) {
  const auto lock = lock_anchors();
  if (const Anchor& anchor = anchor_of_.at(tensor); anchor.numel == values.size()) {
    std::ranges::copy(values, anchor.values);
    if (const auto held = buffers_.find(tensor); held != buffers_.end()) std::ranges::copy(values, held->second.global.begin());
  }
}

void Mover::copy_displacement(const TensorRows& slice, float* out) {
  store_->read(slice, out);
  const auto lock = lock_anchors();
  const float* from = anchor(slice.tensor) + store_->first(slice);
  const kernels::Precision precision = precision_of(store_->layout().tensors[slice.tensor].dtype);
  kernels::displacement(precision, from, out, store_->numel(slice), reinterpret_cast<std::byte*>(out));
}

float* Mover::dense(const Piece& piece) {
  float* values = store_->dense(piece.tensor);
  return values == nullptr ? nullptr : values + piece.first;
}

}  // namespace diloco
