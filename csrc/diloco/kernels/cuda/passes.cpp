#include "diloco/kernels/cuda/passes.h"

#include <algorithm>

namespace diloco::kernels::cuda {
namespace {

// As many rows as fit, from `next` on.
template <class Row>
void fill(Table<Row>& table, std::span<const Row> rows, std::size_t& next) {
  table.rows = 0;
  table.blocks = 0;
  while (next < rows.size() && !table.full()) table.add(rows[next++]);
}

template <class Body, class Row>
void in_launches(Launcher& launcher, Body body, std::span<const Row> rows) {
  for (std::size_t next = 0; next < rows.size();) {
    fill(body.table, rows, next);
    if (body.table.blocks > 0) launcher.run(body);
  }
}

template <class Run>
void in_launches(MergeLaunch& launch, std::span<const MergeRow> rows, const Run& run) {
  for (std::size_t next = 0; next < rows.size();) {
    launch.blocks_before += launch.table.blocks;
    launch.rows_before += launch.table.rows;
    fill(launch.table, rows, next);
    run();
  }
}

// The arrays of a merge, one after the other.
class Workspace {
 public:
  Workspace(const Merge& merge, void* memory) : next_(static_cast<std::byte*>(memory)) {
    std::uint64_t blocks = 0;
    for (const MergeRow& row : merge.rows) blocks += blocks_of(row.numel);
    const std::uint64_t members = merge.payloads.size(), rows = merge.rows.size();
    const std::uint64_t width = merge.kind == MergeKind::kGram ? members * (members + 1) / 2 : members;
    products = take<double>(merge.kind == MergeKind::kMean ? 0 : blocks * width);
    direction_squares = take<double>(merge.kind == MergeKind::kRda ? blocks : 0);
    facts = take<TensorFacts>(rows);
    mean = take<float>(rows * members);
    direction = take<float>(rows * members);
  }
  std::uint64_t bytes() const { return bytes_; }

  double *products, *direction_squares;
  TensorFacts* facts;
  float *mean, *direction;

 private:
  template <class T>
  T* take(std::uint64_t count) {
    T* const found = reinterpret_cast<T*>(next_);
    const std::uint64_t bytes = (count * sizeof(T) + 7) / 8 * 8;
    if (next_ != nullptr) next_ += bytes;
    bytes_ += bytes;
    return found;
  }

  std::byte* next_;
  std::uint64_t bytes_ = 0;
};

}  // namespace

void fragment_diff(Launcher& launcher, std::span<const DiffRow> rows, std::uint32_t* not_finite) {
  in_launches(launcher, FragmentDiff{{}, not_finite}, rows);
}

void fragment_adopt(Launcher& launcher, std::span<const AdoptRow> rows, Adopt formula, float alpha,
                    const bool* finite) {
  FragmentAdopt body;
  body.formula = formula;
  body.alpha = alpha;
  body.finite = finite;
  in_launches(launcher, body, rows);
}

void adopt_encoded(Launcher& launcher, std::span<const AdoptEncodedRow> rows, const AdoptRule& rule) {
  in_launches(launcher, AdoptEncoded{{}, rule}, rows);
}

void convert(Launcher& launcher, std::span<const ConvertRow> rows) { in_launches(launcher, Convert{}, rows); }

void quantise(Launcher& launcher, std::span<const QuantiseRow> rows, std::uint32_t* not_finite) {
  in_launches(launcher, Quantise{{}, not_finite}, rows);
}

void dequantise(Launcher& launcher, std::span<const DequantiseRow> rows) { in_launches(launcher, Dequantise{}, rows); }

void outer_step(Launcher& launcher, const OuterStep& step) {
  if (step.numel > 0) launcher.run(step);
}

std::uint64_t merge_workspace_bytes(const Merge& merge) { return Workspace(merge, nullptr).bytes(); }

void run_merge(Launcher& launcher, const Merge& merge, void* memory) {
  const Workspace workspace(merge, memory);
  MergeLaunch launch;
  launch.kind = merge.kind;
  launch.members = static_cast<std::uint32_t>(merge.payloads.size());
  std::copy(merge.payloads.begin(), merge.payloads.end(), launch.payload);
  launch.weight = merge.weight;
  launch.products = workspace.products;
  launch.direction_squares = workspace.direction_squares;
  launch.mean = workspace.mean;
  launch.direction = workspace.direction;
  launch.facts = workspace.facts;
  launch.out = merge.out;
  in_launches(launch, merge.rows, [&] {
    if (launch.table.blocks == 0) return;
    if (launch.kind == MergeKind::kRda) launcher.run(MemberNorms{launch});
    if (launch.kind == MergeKind::kGram) launcher.run(MemberProducts{launch});
    launcher.run(MergeFactors{launch});
    if (launch.kind == MergeKind::kRda) {
      launcher.run(DirectionSum{launch});
      launcher.run(MergeGain{launch});
    }
    launcher.run(Combine{launch});
  });
}

void tensor_norms(Launcher& launcher, std::span<const MergeRow> rows, const std::byte* payload, double* workspace, double* norms) {
  MergeLaunch launch;
  launch.kind = MergeKind::kRda;
  launch.members = 1;
  launch.payload[0] = payload;
  launch.products = workspace;
  in_launches(launch, rows, [&] {
    if (launch.table.blocks > 0) launcher.run(MemberNorms{launch});
    launcher.run(TensorNorms{launch, norms});
  });
}

}  // namespace diloco::kernels::cuda
