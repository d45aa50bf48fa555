#include "diloco/torch/row_exchange.h"

#include <ATen/core/grad_mode.h>
#include <c10/core/DeviceGuard.h>

#include <algorithm>
#include <utility>

#include "diloco/torch/each_view.h"

namespace diloco {

RowExchange::RowExchange(Collectives group, std::vector<at::Tensor> tensors, std::vector<RowCuts> cuts, at::Tensor buffer)
    : group_(std::move(group)), tensors_(std::move(tensors)), cuts_(std::move(cuts)), buffer_(std::move(buffer)) {}

void RowExchange::operator()(std::span<const TensorRows> adopted) const {
  const at::NoGradGuard no_grad;
  const c10::DeviceGuard on(buffer_.device());
  for (int owner = 0; owner < group_.size(); ++owner) send_rows_of(owner, adopted);
}

void RowExchange::reroute(Collectives group, at::Tensor buffer) {
  group_ = std::move(group);
  buffer_ = std::move(buffer);
}

void RowExchange::send_rows_of(int owner, std::span<const TensorRows> adopted) const {
  constexpr std::int64_t kRunAlignment = 64;
  std::vector<Run> runs;
  std::int64_t used = 0;
  for (const TensorRows& slice : adopted) {
    const at::Tensor& tensor = tensors_[slice.tensor];
    if (tensor.numel() == 0) continue;
    const RowCuts& cuts = cuts_[slice.tensor];
    const Rows rows = slice.rows.value_or(Rows{0, cuts.back()});
    const std::int64_t row = tensor.numel() / cuts.back(), size = tensor.element_size();
    const std::int64_t end = row * std::min(rows.end(), cuts[owner + 1]);
    for (std::int64_t first = row * std::max(rows.first, cuts[owner]); first < end;) {
      if (used == buffer_.numel()) send(owner, std::exchange(runs, {}), std::exchange(used, 0));
      const std::int64_t count = std::min(end - first, (buffer_.numel() - used) / size);
      runs.push_back({slice.tensor, first, buffer_.narrow(0, used, count * size).view(tensor.scalar_type())});
      used += (count * size + kRunAlignment - 1) / kRunAlignment * kRunAlignment;
      first += count;
    }
  }
  if (used > 0) send(owner, runs, used);
}

void RowExchange::send(int owner, const std::vector<Run>& runs, std::int64_t bytes) const {
  const auto each = [&](const auto& copy) {
    for (const Run& run : runs) each_view(tensors_[run.tensor].detach(), run.first, run.values, copy);
  };
  if (owner == group_.rank()) each([](const at::Tensor& parameter, const at::Tensor& values) { values.copy_(parameter); });
  group_.broadcast(buffer_.narrow(0, 0, bytes), owner);
  if (owner != group_.rank()) each([](const at::Tensor& parameter, const at::Tensor& values) { parameter.copy_(values); });
}

}  // namespace diloco
