// Replicas that split the work each adopt their own rows of a tensor. This gives every rank the rows of the others, by one broadcast
// from each owner through a fixed buffer. Over NCCL all of it is queued on the training stream, and the host waits for nothing.
#pragma once

#include <ATen/core/Tensor.h>

#include <cstdint>
#include <span>
#include <vector>

#include "diloco/learner/parameter_store.h"
#include "diloco/torch/process_group.h"

namespace diloco {

// Rank r owns rows [cuts[r], cuts[r + 1]) of a tensor. One without dimensions counts as one row.
using RowCuts = std::vector<std::int64_t>;

class RowExchange {
 public:
  // `buffer`: bytes on a device that the group can move, as many on all ranks, and a multiple of 64.
  RowExchange(Collectives group, std::vector<at::Tensor> tensors, std::vector<RowCuts> cuts, at::Tensor buffer);

  // All ranks call this with the same rows, on their training threads. Throws TransportError if a rank is gone.
  void operator()(std::span<const TensorRows> adopted) const;
  // Uses another group of the same ranks from now on, with a buffer for it.
  void reroute(Collectives group, at::Tensor buffer);

 private:
  struct Run {
    std::uint32_t tensor = 0;
    std::int64_t first = 0;  // element of the tensor
    at::Tensor values;       // in the buffer
  };
  void send_rows_of(int owner, std::span<const TensorRows> adopted) const;
  void send(int owner, const std::vector<Run>& runs, std::int64_t bytes) const;

  Collectives group_;
  std::vector<at::Tensor> tensors_;
  std::vector<RowCuts> cuts_;
  at::Tensor buffer_;
};

}  // namespace diloco
