#include "diloco/merge/content_sums.h"

#include "diloco/merge/merge.h"

namespace diloco {

ContentSums content_sums(const std::vector<ConstBufferPtr>& payloads, const FragmentState& state, const Parallel& parallel) {
  std::vector<const Buffer*> buffers;
  for (const auto& payload : payloads) buffers.push_back(payload.get());
  buffers.push_back(state.theta.get());
  if (state.outer_state) buffers.push_back(state.outer_state.get());
  std::vector<std::uint64_t> sums(buffers.size());
  parallel(buffers.size(), [&](std::size_t i) { sums[i] = checksum(buffers[i]->bytes()); });
  ContentSums out{sums, sums[payloads.size()], state.outer_state ? std::optional(sums.back()) : std::nullopt};
  out.payloads.resize(payloads.size());
  return out;
}

}  // namespace diloco
