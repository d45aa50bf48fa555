// A fragment's work on a device, in launches: one for each pass over the data, as long as the fragment has no more than
// Table::kMost tensors. Pointers are the device's; nothing here looks at what they point to, allocates there, or waits.
#pragma once

#include <cstddef>
#include <cstdint>
#include <span>

#include "diloco/kernels/cuda/launcher.h"

namespace diloco::kernels::cuda {

// `not_finite`: a word on the device, or null. It is set to 1 if anything that is written decodes to Inf or NaN.
void fragment_diff(Launcher& launcher, std::span<const DiffRow> rows, std::uint32_t* not_finite = nullptr);
// `finite`: one bool on the device, or null; if it is false: overwrite.
void fragment_adopt(Launcher& launcher, std::span<const AdoptRow> rows, Adopt formula, float alpha, const bool* finite);
void adopt_encoded(Launcher& launcher, std::span<const AdoptEncodedRow> rows, const AdoptRule& rule);
void convert(Launcher& launcher, std::span<const ConvertRow> rows);
void quantise(Launcher& launcher, std::span<const QuantiseRow> rows, std::uint32_t* not_finite = nullptr);
void dequantise(Launcher& launcher, std::span<const DequantiseRow> rows);
void outer_step(Launcher& launcher, const OuterStep& step);

// out[row.out_at ...] <- the merge of the members' payloads, per tensor. `weight`: f64 on the device, not negative, not all 0, in the
// order of the payloads; at most kMembers. Gram: at most kGramMembers. Payloads are finite. `workspace`: merge_workspace_bytes(),
// aligned to 8, not used by anything else that is queued.
struct Merge {
  MergeKind kind = MergeKind::kRda;
  std::span<const MergeRow> rows;
  std::span<const std::byte* const> payloads;
  const double* weight = nullptr;
  float* out = nullptr;
};
std::uint64_t merge_workspace_bytes(const Merge& merge);
void run_merge(Launcher& launcher, const Merge& merge, void* workspace);

// norms[i] <- the l2 norm of tensor i of a payload; rows have `rda` set, out_at means nothing. `workspace`: a
// double for every block of the tensors.
void tensor_norms(Launcher& launcher, std::span<const MergeRow> rows, const std::byte* payload, double* workspace, double* norms);

}  // namespace diloco::kernels::cuda
