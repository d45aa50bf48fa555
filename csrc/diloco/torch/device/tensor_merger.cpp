#include "diloco/torch/device/tensor_merger.h"

#include <ATen/core/grad_mode.h>
#include <ATen/ops/cat.h>
#include <ATen/ops/empty.h>
#include <ATen/ops/from_blob.h>
#include <ATen/ops/tensor.h>
#include <c10/core/DeviceGuard.h>
#include <c10/core/StreamGuard.h>
#include <c10/core/impl/VirtualGuardImpl.h>

#include <algorithm>
#include <future>
#include <stdexcept>

#include "diloco/base/errors.h"
#include "diloco/base/merge_rules.h"
#include "diloco/merge/segment_merge.h"
#include "diloco/syncer/workers.h"
#include "diloco/torch/ops/iso_ops.h"
#include "diloco/torch/ops/operators.h"
#include "diloco/torch/ops/ops.h"

namespace diloco {
namespace {

at::Tensor encoded_bytes(const std::byte* payload, Codec codec, std::uint64_t numel) {
  return at::from_blob(const_cast<std::byte*>(payload), {static_cast<std::int64_t>(codec_bytes(codec, numel))}, at::kByte);
}

// One tensor on its way through the device.
struct TensorInFlight {
  at::Tensor pinned;  // It holds the members' payloads, and afterwards the result.
  std::vector<SegmentMember> members;
  std::future<void> done;

  ~TensorInFlight() {
    if (done.valid()) done.wait();
  }
};

// Moves as many payloads into the pinned memory as fit. The driver would copy them on one thread, and not during the transfer before.
void stage_payloads(TensorInFlight& tensor, std::uint64_t numel, const Parallel& parallel) {
  constexpr std::uint64_t kPieceBytes = 1 << 18;
  struct Piece {
    const std::byte* from;
    std::byte* to;
    std::uint64_t bytes;
  };
  std::vector<Piece> pieces;
  std::span room(static_cast<std::byte*>(tensor.pinned.data_ptr()), tensor.pinned.nbytes());
  for (SegmentMember& member : tensor.members) {
    const std::uint64_t bytes = codec_bytes(member.codec, numel);
    if (member.parted != nullptr || bytes > room.size()) continue;
    for (std::uint64_t at = 0; at < bytes; at += kPieceBytes) {
      pieces.push_back({member.payload + at, room.data() + at, std::min(kPieceBytes, bytes - at)});
    }
    member.payload = room.data();
    room = room.subspan(bytes);
  }
  parallel(pieces.size(), [&](std::size_t i) { std::copy_n(pieces[i].from, pieces[i].bytes, pieces[i].to); });
}

class TensorsOnDevice {
 public:
  TensorsOnDevice(const at::Device& device, bool captured) : device_(device), captured_(captured) {
    floats(1);  // so that a device which cannot be used fails before the run
    if (!device.is_cpu()) stream_ = c10::impl::VirtualGuardImpl(device.type()).getStreamFromGlobalPool(device, false);
  }

  MergedTensor begin(const MergeJob& job, std::size_t segment, SegmentMembers members, const Parallel& parallel) {
    const std::uint64_t numel = job.in.segments[segment].numel;
    const c10::DeviceGuard on(device_);  // Pinning would otherwise open a context on GPU 0.
    const auto tensor = std::make_shared<TensorInFlight>();
    const auto with_room_for_scales = static_cast<std::int64_t>(numel + numel / 16);  // of eight members in int4
    tensor->pinned = at::empty({with_room_for_scales}, at::TensorOptions(at::kFloat).pinned_memory(!device_.is_cpu()));
    tensor->members.assign(members.begin(), members.end());
    stage_payloads(*tensor, numel, parallel);
    auto* const out = static_cast<float*>(tensor->pinned.data_ptr());
    const auto task = std::make_shared<std::packaged_task<void()>>(
        [this, &job, segment, staged = SegmentMembers(tensor->members), out] { merge(job, segment, staged, out); });
    std::future<void> done = task->get_future();
    thread_.submit(Workers::Priority::kMerge, [task] { (*task)(); });
    tensor->done = std::move(done);
    return [tensor, out]() -> const float* {
      if (tensor->done.valid()) tensor->done.get();
      return out;
    };
  }

 private:
  void merge(const MergeJob& job, std::size_t segment, SegmentMembers members, float* out) const {
    const at::NoGradGuard no_grad;
    const c10::OptionalStreamGuard on_stream(stream_);
    const auto numel = static_cast<std::int64_t>(job.in.segments[segment].numel);
    at::Tensor merged = job.use_rda[segment] ? rda(job, members, numel) : mean(members, numel);
    if (const auto iso = std::ranges::find(job.iso.tensors, segment, &IsoPlan::Tensor::segment); iso != job.iso.tensors.end()) {
      ops::merge_isotropically(merged, iso->stack, job.iso.factors(*iso));
    }
    at::from_blob(out, {numel}, at::kFloat).copy_(merged);
  }

  at::Tensor floats(std::int64_t numel) const { return at::empty({numel}, at::TensorOptions(device_).dtype(at::kFloat)); }

  // The product and the sum round separately, as on the host.
  at::Tensor mean(SegmentMembers members, std::int64_t numel) const {
    at::Tensor sum;
    for (const SegmentMember& member : members) {
      const auto weight = static_cast<float>(member.weight);
      if (weight == 0.0F) continue;
      const at::Tensor term = decoded(member, numel).mul_(weight);
      sum = sum.defined() ? sum.add_(term) : term;
    }
    return sum.defined() ? sum : floats(numel).zero_();
  }

  at::Tensor rda(const MergeJob& job, SegmentMembers members, std::int64_t numel) const {
    if (captured_ && (job.share != 1.0 || std::ranges::any_of(members, &SegmentMember::parted))) {
      throw std::runtime_error("a capture needs the host's rounding for RDA of an incomplete round or a sharded island");
    }
    std::vector<at::Tensor> payloads;
    std::vector<double> weights;  // the operator normalises them
    for (const SegmentMember& member : members) payloads.push_back(decoded(member, numel).view(at::kByte));
    for (const MergeMember& member : job.members) {
      if (has_weight(member)) weights.push_back(member.weight);
    }
    at::Tensor merged = floats(numel);
    operator_of<ops::rda_merge>("rda_merge")
        .call(payloads, at::tensor(weights, at::kDouble).to(device_), merged, {0}, {numel}, {static_cast<std::int64_t>(Codec::kF32)},
              c10::List<bool>({true}), false);
    return merged.mul_(job.share);
  }

  at::Tensor decoded(const SegmentMember& member, std::int64_t numel) const {
    if (member.parted != nullptr) return assembled(member, numel);
    return decoded(encoded_bytes(member.payload, member.codec, numel), member.codec, {0}, {numel}, numel);
  }

  at::Tensor decoded(const at::Tensor& bytes, Codec codec, at::IntArrayRef offsets, at::IntArrayRef numels, std::int64_t numel) const {
    at::Tensor values = floats(numel);
    const std::vector<std::int64_t> codecs(numels.size(), static_cast<std::int64_t>(codec));
    operator_of<ops::fragment_decode>("fragment_decode").call(bytes.to(device_), values, offsets, numels, codecs);
    return values;
  }

  // From the boxes that the ranks of an island have encoded. They cross the bus in one copy.
  at::Tensor assembled(const SegmentMember& member, std::int64_t numel) const {
    std::vector<const BoxRuns*> boxes;
    std::vector<at::Tensor> bytes;
    std::vector<std::int64_t> offsets, numels;
    std::uint64_t at = 0;
    bool in_order = true;
    for (const PartedLayout::Piece& piece : member.parted->pieces()) {
      if (piece.segment != member.segment) continue;
      boxes.push_back(&piece.box);
      offsets.push_back(bytes.empty() ? 0 : offsets.back() + bytes.back().numel());
      numels.push_back(static_cast<std::int64_t>(piece.box.size()));
      bytes.push_back(encoded_bytes(member.payload + piece.kept_at, piece.codec, piece.box.size()));
      in_order = in_order && piece.box.first() == at && piece.box.end() == at + piece.box.size();
      at += piece.box.size();
    }
    at::Tensor values = decoded(at::cat(bytes), member.codec, offsets, numels, numel);
    if (in_order) return values;
    at::Tensor whole = floats(numel);
    const std::vector<at::Tensor> of_box = values.split_with_sizes(numels);
    for (std::size_t i = 0; i < boxes.size(); ++i) {
      const auto [sizes, strides] = boxes[i]->strided();
      whole.as_strided(sizes, strides, static_cast<std::int64_t>(boxes[i]->first())).copy_(of_box[i].view(sizes));
    }
    return whole;
  }

  const at::Device device_;
  const bool captured_;
  std::optional<c10::Stream> stream_;  // It is not the stream of a learner in this process.
  Workers thread_{1};                  // Each thread that multiplies matrices would get a workspace of cuBLAS from the GPU's memory.
};

at::Device device_of_shard(const std::string& name, std::uint32_t shard) {
  std::optional<at::Device> device;
  try {
    device.emplace(name);
  } catch (const c10::Error&) {
    throw ConfigError("merge_device: expected a device of torch, like cuda or cuda:1, got '" + name + "'");
  }
  if (device->is_cpu()) return at::kCPU;
  const bool implemented = c10::impl::hasDeviceGuardImpl(device->type()) && !device->is_meta();
  const int count = implemented ? c10::impl::VirtualGuardImpl(device->type()).deviceCount() : 0;
  if (count == 0 || device->index() >= count) {
    throw ConfigError("merge_device = " + name + ": this machine has " + (count == 0 ? "no such device" : "only " + std::to_string(count)) +
                      " that this torch can use; leave merge_device out to merge in host memory");
  }
  return device->has_index() ? *device : at::Device(device->type(), static_cast<c10::DeviceIndex>(shard % count));
}

}  // namespace

MergeDevice open_merge_device(const std::string& name, const SyncerOptions& options) {
  const bool captured = !options.capture.folder.empty();
  if (captured && merges_isotropically(options.settings)) {
    throw ConfigError("capture needs merges that `diloco replay` can repeat bit for bit, got the isotropic merge with merge_device = " +
                      name + ", which rounds differently; leave out capture or merge_device");
  }
  const at::Device device = device_of_shard(name, options.shard.index);
  check_operators(device);
  return {device.str(), std::bind_front(&TensorsOnDevice::begin, std::make_shared<TensorsOnDevice>(device, captured))};
}

}  // namespace diloco
