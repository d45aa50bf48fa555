#include "diloco/bench/sync.h"

#include <algorithm>
#include <random>
#include <stdexcept>

#include "diloco/codec/codec.h"
#include "diloco/merge/host_merge.h"
#include "diloco/merge/merge_job.h"

namespace diloco::bench {
namespace {

MergeJob round_of_noise(const Settings& settings, const FragmentFormat& format, unsigned members, const Parallel& parallel) {
  const PayloadLayout& in = format.contribution;
  auto state = std::make_shared<FragmentState>();
  state->theta = Buffer::make(in.numel * sizeof(float));
  if (const std::uint64_t arrays = outer_state_floats(outer_options(settings)))
    state->outer_state = Buffer::make(arrays * state->theta->size());
  MergeJob job = merge_job(settings, format, state, Buffer::make(format.image_layout.bytes));
  std::vector<float> noise(in.numel + members);
  std::minstd_rand random(1);
  std::ranges::generate(noise, [&] { return std::uniform_real_distribution(-1e-3F, 1e-3F)(random); });
  std::vector<BufferPtr> payloads(members);
  std::ranges::generate(payloads, [&] { return Buffer::make(in.bytes); });
  job.members.resize(members);
  parallel(members, [&](std::size_t m) {
    encode_payload(in, noise.data() + m, payloads[m]->data());
    job.members[m] = {"", payloads[m], 1.0, screen(in, payloads[m]->data()).norms, nullptr};
  });
  return job;
}

}  // namespace

Workload sync_workload(const Layout& layout, const Settings& settings, unsigned members, const Parallel& parallel,
                       const TensorMerger& device) {
  const Plan plan = make_plan(layout, settings);
  std::vector<MergeJob> jobs;
  BufferPool pool;
  for (FragmentId p = 0; p < plan.size(); ++p) {
    jobs.push_back(round_of_noise(settings, fragment_format(layout, plan, p, settings), members, parallel));
    pool.keep_at_least(state_bytes(jobs.back()));
  }
  const auto host = std::make_shared<HostMerge>(settings.mode == Mode::kLockstep ? nullptr : &kernels::torch_product);
  return {"sync", 0, [=, jobs = std::move(jobs)]() mutable {
            for (MergeJob& job : jobs) {
              MergeResult result = device ? run_merge(job, pool, parallel, device) : host->merge(job, pool, parallel);
              if (!result.ok) throw std::logic_error("the merge of the benchmark is not finite");
              job.previous = std::move(result.next);
              if (job.shadow) job.shadow = result.image.bytes;
            }
          }};
}

}  // namespace diloco::bench
