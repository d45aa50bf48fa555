#include "diloco/merge/host_merge.h"

#include <algorithm>

namespace diloco {

MergeResult HostMerge::merge(const MergeJob& job, BufferPool& pool, const Parallel& parallel) {
  const auto is_large = [](const IsoPlan::Tensor& tensor) { return std::min(tensor.stack.rows, tensor.stack.columns) >= kLeastSide; };
  if (!load_ || std::ranges::none_of(job.iso.tensors, is_large)) return run_merge(job, pool, parallel);
  std::call_once(loaded_, [this] { load(); });
  if (const kernels::TorchProduct* const product = product_) {
    MergeResult result = run_merge(job, pool, parallel, nullptr, product);
    if (!product->failed) return result;
    give_up("it has raised an error");
  }
  return run_merge(job, pool, parallel);
}

void HostMerge::load() {
  try {
    product_ = load_();
  } catch (const std::exception& error) {
    return give_up(error.what());
  }
  if (product_ != nullptr && inform_) inform_("the isotropic merge uses torch's matrix product in bf16");
}

void HostMerge::give_up(const std::string& reason) {
  product_ = nullptr;
  if (!warn_) return;
  std::call_once(warned_, warn_,
                 "the isotropic merge cannot use torch's matrix product, and may take twice as long. The reason: " + reason);
}

}  // namespace diloco
