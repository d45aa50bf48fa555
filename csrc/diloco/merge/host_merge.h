// Runs merges on the CPU, with torch's matrix product in bf16 wherever that is faster and nobody has to repeat the bits. It is thread-safe.
#pragma once

#include <atomic>
#include <functional>
#include <mutex>
#include <string>
#include <utility>

#include "diloco/kernels/torch_product.h"
#include "diloco/merge/merge.h"

namespace diloco {

// This is run_merge() with torch's product in the isotropic merge, unless that is null. Its bits then depend on the processor and on torch.
MergeResult run_merge(const MergeJob& job, BufferPool& pool, const Parallel& parallel, const TensorMerger& device,
                      const kernels::TorchProduct* product);

class HostMerge {
 public:
  // Only a fragment with a matrix whose sides are both this long is worth the time and the memory that loading torch takes.
  static constexpr std::size_t kLeastSide = 512;

  using Load = std::function<const kernels::TorchProduct*()>;
  using Say = std::function<void(const std::string&)>;

  // Without `load`, all merges are in f32. `inform` hears once that the product is used, and `warn` hears once why
  // it cannot be. Both are called on the thread that merges.
  explicit HostMerge(Load load = nullptr, Say inform = nullptr, Say warn = nullptr)
      : load_(std::move(load)), inform_(std::move(inform)), warn_(std::move(warn)) {}

  MergeResult merge(const MergeJob& job, BufferPool& pool, const Parallel& parallel);

 private:
  void load();
  void give_up(const std::string& reason);

  const Load load_;
  const Say inform_, warn_;
  std::once_flag loaded_, warned_;
  std::atomic<const kernels::TorchProduct*> product_ = nullptr;
};

}  // namespace diloco
