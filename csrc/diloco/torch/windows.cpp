#include "diloco/torch/windows.h"

#include <ATen/ops/cat.h>
#include <ATen/ops/empty.h>

#include <algorithm>
#include <utility>

namespace diloco {

Windows::Windows(std::vector<at::Tensor> tensors, std::vector<std::vector<at::Tensor>> groups) : tensors_(std::move(tensors)) {
  for (const at::Tensor& tensor : tensors_) addresses_.push_back(tensor.const_data_ptr());
  for (std::vector<at::Tensor>& views : groups) {
    Group& group = groups_.emplace_back(Group{.views = std::move(views), .spans = {}});
    if (!std::ranges::all_of(group.views, [](const at::Tensor& view) { return view.is_cpu() && view.is_contiguous(); })) continue;
    for (const at::Tensor& view : group.views) {
      group.spans.push_back({view.const_data_ptr(), view.nbytes()});
      group.elements += view.numel();
    }
  }
}

std::optional<std::vector<at::Tensor>> Windows::take() const {
  if (!std::ranges::equal(tensors_, addresses_, {}, [](const at::Tensor& tensor) { return tensor.const_data_ptr(); })) return std::nullopt;
  std::vector<at::Tensor> taken;
  for (const Group& group : groups_) {
    if (group.spans.empty()) {
      taken.push_back(at::cat(group.views));
      continue;
    }
    auto* out = static_cast<std::byte*>(taken.emplace_back(at::empty({group.elements}, group.views.front().options())).mutable_data_ptr());
    for (const Span& span : group.spans) out = std::copy_n(static_cast<const std::byte*>(span.data), span.bytes, out);
  }
  return taken;
}

std::map<std::int64_t, std::array<double, 5>> adoption_distances(const std::vector<std::pair<std::int64_t, std::int64_t>>& layout,
                                                                 const at::Tensor& earlier, const at::Tensor& before,
                                                                 const at::Tensor& after, const at::Tensor& stepped) {
  std::int64_t elements = 0;
  for (const auto& window : layout) elements += window.second;
  const auto values = [&](const at::Tensor& sample) {
    TORCH_CHECK(sample.is_cpu() && sample.is_contiguous() && sample.numel() == elements, "expected ", elements,
                " contiguous elements on the CPU, got shape ", sample.sizes(), " on ", sample.device());
    return sample.const_data_ptr<float>();
  };
  const float *first = values(earlier), *old = values(before), *adopted = values(after), *now = values(stepped);
  const auto square = [](double x) { return x * x; };
  std::map<std::int64_t, std::array<double, 5>> distances;
  std::int64_t end = 0;
  for (const auto& [key, length] : layout) {
    const std::int64_t begin = std::exchange(end, end + length);
    if (std::equal(old + begin, old + end, adopted + begin)) continue;
    std::array<double, 5>& sums = distances[key];
    for (std::int64_t i = begin; i < end; ++i) {
      const float continued = now[i] - (old[i] - first[i]);
      sums[0] += old[i] != adopted[i] ? 1 : 0;
      sums[1] += square(now[i] - old[i]);
      sums[2] += square(now[i] - adopted[i]);
      sums[3] += square(continued - old[i]);
      sums[4] += square(continued - adopted[i]);
    }
  }
  return distances;
}

}  // namespace diloco
