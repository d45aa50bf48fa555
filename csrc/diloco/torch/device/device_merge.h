// One fragment's merge on a device, by the operators: merge, outer step, image, and whether all of it is finite. Nothing waits for
// the device.
#pragma once

#include <ATen/core/Tensor.h>

#include <cstdint>
#include <functional>
#include <string>
#include <vector>

#include "diloco/merge/merge.h"
#include "diloco/torch/ops/operators.h"

namespace diloco {

struct DeviceState {
  at::Tensor theta;  // dense f32
  at::Tensor outer;  // the outer optimizer's arrays one after the other; undefined if it has none
  std::uint64_t outer_steps = 0;
};

struct DeviceMerge {
  DeviceState next;
  at::Tensor gradient;  // dense f32
  at::Tensor image;     // uint8
  at::Tensor finite;    // bool: image and outer state of the next version are
};

// What does not change from round to round.
struct DeviceMergePlan {
  DeviceMergePlan(const PayloadLayout& contribution, const PayloadLayout& image, const std::vector<bool>& use_rda,
                  IsoPlan iso, std::string outer_settings);

  SegmentLists in, out;
  std::int64_t image_bytes;
  c10::List<bool> rda;
  IsoPlan iso;
  double share = 1.0;  // MergeJob::share
  std::string outer_settings;
};

// `payloads`: uint8, as long as the contribution or longer. `weights`: f64, not negative, not all 0. All on the device of the state,
// which stays as it is.
DeviceMerge merge_on_device(const DeviceMergePlan& plan, at::TensorList payloads, const at::Tensor& weights, const DeviceState& previous);

// A syncer's run_merge() (merge/merge.h) with the arithmetic on a device: the same result, but for the last bits of delta_norm
// and of an isotropic merge. Rounds that a device cannot do (incomplete ones unless their merge is isotropic,
// more than 256 members, topk, displacements against an earlier version, nobody with weight) are done in host memory.
// With a warning also those in which the device
// fails. Any thread, also several at once. Throws ConfigError if there is no such device or no kernels for it.
using Merger = std::function<MergeResult(const MergeJob&, BufferPool&, const Parallel&)>;
Merger device_merger(const std::string& device, const Settings& settings);

}  // namespace diloco
