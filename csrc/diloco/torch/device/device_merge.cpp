#include "diloco/torch/device/device_merge.h"

#include <ATen/core/grad_mode.h>
#include <ATen/ops/empty_like.h>
#include <ATen/ops/from_blob.h>
#include <ATen/ops/isfinite.h>
#include <ATen/ops/tensor.h>
#include <ATen/ops/zeros.h>
#include <c10/core/DeviceGuard.h>
#include <c10/core/StreamGuard.h>
#include <c10/core/impl/VirtualGuardImpl.h>

#include <algorithm>
#include <cmath>
#include <cstring>
#include <exception>
#include <optional>
#include <utility>

#include "diloco/base/errors.h"
#include "diloco/kernels/cuda/merge.h"
#include "diloco/torch/ops/iso_ops.h"
#include "diloco/torch/ops/ops.h"

namespace diloco {
namespace {

at::Tensor view_of(const Buffer& buffer, std::uint64_t bytes, at::ScalarType dtype) {
  return at::from_blob(const_cast<std::byte*>(buffer.data()), {static_cast<std::int64_t>(bytes / c10::elementSize(dtype))},
                       at::TensorOptions().dtype(dtype));
}

bool can_do(const MergeJob& job) {
  if (job.shadow) return false;  // the change is encoded on the host
  // The operators normalise the weights, so a share would round differently. An isotropic merge does in any case.
  if (job.share != 1.0 && job.iso.tensors.empty()) return false;
  for (const PayloadLayout* payload : {&job.in, &job.out}) {
    for (const Segment& segment : payload->segments) {
      if (segment.codec == Codec::kTopK) return false;
    }
  }
  const auto weighs = [](const MergeMember& member) { return std::isfinite(member.weight) && member.weight > 0.0; };
  return job.members.size() <= kernels::cuda::kMembers && std::any_of(job.members.begin(), job.members.end(), weighs) &&
         std::all_of(job.members.begin(), job.members.end(), [&](const MergeMember& m) { return weighs(m) && !m.base_image && !m.parted; });
}

// Guards, for a thread of the syncer's: the device, and on an accelerator a stream of its own, beside the training's.
class Scope {
 public:
  explicit Scope(const at::Device& device) : device_(device) {
    if (device.is_cpu()) return;
    // The allocator caches blocks by stream, so a new stream for every merge would keep a working set each.
    thread_local std::optional<c10::Stream> own;
    if (!own || own->device() != device) own = c10::impl::VirtualGuardImpl(device.type()).getStreamFromGlobalPool(device, false);
    stream_.emplace(*own);
  }

 private:
  const at::NoGradGuard no_grad_;
  const c10::DeviceGuard device_;
  std::optional<c10::StreamGuard> stream_;
};

BufferPtr to_host(const at::Tensor& tensor, BufferPool& pool) {
  BufferPtr buffer = pool.make(tensor.nbytes());
  view_of(*buffer, tensor.nbytes(), tensor.scalar_type()).copy_(tensor);
  return buffer;
}

MergeResult merge_job(const at::Device& device, const std::string& outer_settings, const MergeJob& job, BufferPool& pool,
                      const Parallel& parallel) {
  if (!can_do(job) || job.as_sent) return run_merge(job, pool, parallel);
  const Scope scope(device);
  std::vector<at::Tensor> payloads;
  std::vector<double> weights;
  for (const MergeMember& member : job.members) {
    payloads.push_back(view_of(*member.payload, job.in.bytes, at::kByte).to(device));
    weights.push_back(member.weight);
  }
  DeviceState previous{view_of(*job.previous->theta, job.previous->theta->size(), at::kFloat).to(device), {}, job.previous->outer_steps};
  if (job.previous->outer_state) {
    previous.outer = view_of(*job.previous->outer_state, job.previous->outer_state->size(), at::kFloat).to(device);
  }
  DeviceMergePlan plan(job.in, job.out, job.use_rda, job.iso, outer_settings);
  plan.share = job.share;
  const DeviceMerge merged = merge_on_device(plan, payloads, at::tensor(weights, at::kDouble).to(device), previous);
  // Which member is the largest is found where all of them are at hand.
  if (!merged.finite.item<bool>()) return run_merge(job, pool, parallel);

  auto next = std::make_shared<FragmentState>();
  next->version = job.next_version;
  next->outer_steps = merged.next.outer_steps;
  next->theta = to_host(merged.next.theta, pool);
  if (merged.next.outer.defined()) next->outer_state = to_host(merged.next.outer, pool);
  MergeResult result;
  result.ok = true;
  result.image = {to_host(merged.image, pool), job.chunk_bytes, {}};
  result.next = std::move(next);
  result.delta_norm = merged.gradient.to(at::kDouble).square().sum().sqrt().item<double>();
  return result;
}

}  // namespace

DeviceMergePlan::DeviceMergePlan(const PayloadLayout& contribution, const PayloadLayout& image, const std::vector<bool>& use_rda,
                                 IsoPlan iso_tensors, std::string settings)
    : in(contribution), out(image), image_bytes(static_cast<std::int64_t>(image.bytes)), iso(std::move(iso_tensors)),
      outer_settings(std::move(settings)) {
  for (const bool use : use_rda) rda.push_back(use);
}

DeviceMerge merge_on_device(const DeviceMergePlan& plan, at::TensorList payloads, const at::Tensor& weights, const DeviceState& previous) {
  DeviceMerge merged;
  merged.gradient = at::empty_like(previous.theta);
  operator_of<ops::rda_merge>("rda_merge")
      .call(payloads, weights, merged.gradient, plan.in.byte_offsets, plan.in.numels, plan.in.codecs, plan.rda, false);
  const std::vector<at::Tensor> tensors = merged.gradient.split_with_sizes(plan.in.numels);
  for (const auto& [segment, stack] : plan.iso.tensors) {
    const at::Tensor mean = tensors[segment].view({static_cast<std::int64_t>(stack.count), static_cast<std::int64_t>(stack.rows),
                                                   static_cast<std::int64_t>(stack.columns)});
    mean.copy_(operator_of<ops::isotropic>("isotropic").call(mean, plan.iso.gain));
  }
  if (plan.share != 1.0) merged.gradient.mul_(plan.share);
  merged.next = {previous.theta.clone(), previous.outer.defined() ? previous.outer.clone() : at::Tensor(), previous.outer_steps + 1};
  const auto state = merged.next.outer.defined() ? std::optional<at::Tensor>(merged.next.outer) : std::nullopt;
  operator_of<ops::outer_step>("outer_step")
      .call(merged.gradient, merged.next.theta, state, plan.outer_settings, static_cast<std::int64_t>(previous.outer_steps));
  merged.image = at::zeros({plan.image_bytes}, payloads[0].options());
  operator_of<ops::fragment_encode>("fragment_encode")
      .call(merged.next.theta, merged.image, plan.out.byte_offsets, plan.out.numels, plan.out.codecs);
  merged.finite = at::isfinite(operator_of<ops::fragment_norms>("fragment_norms")
                                   .call(merged.image, plan.out.byte_offsets, plan.out.numels, plan.out.codecs)).all();
  if (merged.next.outer.defined()) merged.finite = merged.finite.logical_and(at::isfinite(merged.next.outer).all());
  return merged;
}

Merger device_merger(const std::string& name, const Settings& settings) {
  std::optional<at::Device> device;
  try {
    device.emplace(name);
  } catch (const c10::Error&) {
    throw ConfigError("merge_device: expected a device of torch, like cuda or cuda:1, got '" + name + "'");
  }
  if (!device->is_cpu()) {
    const bool implemented = c10::impl::hasDeviceGuardImpl(device->type());
    const int count = implemented ? c10::impl::VirtualGuardImpl(device->type()).deviceCount() : 0;
    if (count == 0 || device->index() >= count) {
      throw ConfigError("merge_device = " + name + ": this machine has " + (count == 0 ? "no such device" : "only " + std::to_string(count)) +
                        " that this torch can use; leave merge_device out to merge in host memory");
    }
    if (!device->has_index()) device.emplace(device->type(), 0);
  }
  check_operators(*device);
  return [device = *device, settings](const MergeJob& job, BufferPool& pool, const Parallel& parallel) {
    try {
      Settings of_round = settings;
      of_round.outer_lr = job.outer.lr;  // `diloco ctl` may have changed it
      return merge_job(device, outer_settings(of_round), job, pool, parallel);
    } catch (const std::exception& error) {  // its memory is full, it has been lost
      TORCH_WARN("a round is merged in host memory because ", device, " could not: ", error.what());
      return run_merge(job, pool, parallel);
    }
  };
}

}  // namespace diloco
