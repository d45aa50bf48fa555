#include "diloco/merge/merge_job.h"

#include <numeric>
#include <utility>

#include "diloco/merge/iso.h"

namespace diloco {

FragmentFormat fragment_format(const Layout& layout, const Plan& plan, FragmentId p, const Settings& settings) {
  FragmentFormat format;
  format.contribution = payload_layout(layout, plan, p, PayloadKind::kContribution, settings);
  format.anchor = payload_layout(layout, plan, p, PayloadKind::kAnchor, settings);
  format.image_layout = payload_layout(layout, plan, p, PayloadKind::kImage, settings);
  format.change_layout = payload_layout(layout, plan, p, PayloadKind::kChange, settings);
  format.half_layout = payload_layout(layout, plan, p, PayloadKind::kHalfImage, settings);
  format.use_rda = rda_segments(layout, format.contribution, settings);
  format.iso = iso_plan(layout, format.contribution, settings);
  return format;
}

double merge_work(const FragmentFormat& format) {
  constexpr double kOfAnElement = 300.0;
  double work = kOfAnElement * static_cast<double>(format.contribution.numel);
  for (const IsoPlan::Tensor& tensor : format.iso.tensors) work += iso_operations(tensor.stack);
  return work;
}

MergeJob merge_job(const Settings& settings, const FragmentFormat& format, std::shared_ptr<const FragmentState> previous,
                   const ConstBufferPtr& image) {
  MergeJob job;
  job.in = format.contribution;
  job.out = format.image_layout;
  job.use_rda = format.use_rda;
  job.iso = format.iso;
  job.outer = outer_options(settings);
  job.previous = std::move(previous);
  job.chunk_bytes = settings.chunk_bytes;
  if (settings.sends_changes()) {
    job.shadow = image;
    job.change = format.change_layout;
  }
  return job;
}

double member_weight(const Settings& settings, std::uint64_t tokens, std::uint64_t steps, const Version& base,
                     const Version& current) {
  const std::uint64_t behind = base.epoch == current.epoch ? current.n - base.n : 0;
  return contribution_weight(settings.weights, tokens, steps, settings.staleness_discount, behind);
}

void normalise(std::vector<double>& weights) {
  const double sum = std::accumulate(weights.begin(), weights.end(), 0.0);
  for (double& weight : weights) weight = sum > 0.0 ? weight / sum : 0.0;
}

}  // namespace diloco
