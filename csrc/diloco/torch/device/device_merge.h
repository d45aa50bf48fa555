// One fragment's merge on a device, by the operators: merge, outer step, image, and whether all of it is finite. Nothing waits for
// the device.
#pragma once

#include <ATen/core/Tensor.h>

#include <cstdint>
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
  std::string outer_settings;
  std::vector<Segment> buffers;  // of the contribution
};

// `payloads`: uint8, as long as the contribution or longer. `weights`: f64, not negative, not all 0. All on the device of the state,
// which stays as it is.
DeviceMerge merge_on_device(const DeviceMergePlan& plan, at::TensorList payloads, const at::Tensor& weights, const DeviceState& previous);

}  // namespace diloco
