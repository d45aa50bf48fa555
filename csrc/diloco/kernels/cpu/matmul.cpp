#include "diloco/kernels/matmul.h"

#include <algorithm>
#include <array>
#include <cstring>
#include <numeric>

#include "diloco/kernels/clones.h"
#include "diloco/kernels/cpu/torch_tiles.h"
#include "diloco/kernels/vectors.h"

namespace diloco::kernels {
namespace {

// Over this depth, the left operand of a tile stays in the first cache and the right one of a block in the second.
constexpr std::size_t kDepth = 256;
// What one thread computes at a time. They are multiples of both tiles.
constexpr std::size_t kBlockRows = 192, kBlockColumns = 192;
// A long operand is packed so many rows or columns at a time, which stay in the last cache.
constexpr std::size_t kStretch = 8 * kBlockRows;
constexpr std::size_t kLine = 16;  // floats of a cache line

// Where columns lie along the memory, so many are packed for all panels before the next ones.
constexpr std::size_t kColumnsAtATime = 8;

constexpr std::size_t pieces(std::size_t size, std::size_t piece) { return (size + piece - 1) / piece; }

DILOCO_INLINE void fetch_to_second_cache(const float* line) { __builtin_prefetch(line, 0, 2); }

// Columns [begin, end) of the panel that starts at row `first`. Zeros fill the last panel.
template <std::size_t kPanel>
void pack_panel(const MatrixView& from, std::size_t first, std::size_t begin, std::size_t end, float* __restrict out) {
  const std::size_t rows = from.rows - first, down = from.row_stride, across = from.column_stride;
  const float* __restrict in = from.values + first * down + begin * across;
  const auto copy = [&](const auto& element) {
    for (std::size_t k = begin; k < end; ++k, in += across, out += kPanel) {
      for (std::size_t i = 0; i < kPanel; ++i) out[i] = element(i);
    }
  };
  if (rows < kPanel) return copy([&](std::size_t i) { return i < rows ? in[i * down] : 0.0F; });
  for (; down == 1 && begin < end; ++begin, in += across, out += kPanel) {
    for (std::size_t i = 0; i < kPanel; i += kLine) fetch_to_second_cache(in + kColumnsAtATime * across + i);
    std::memcpy(out, in, kPanel * sizeof(float));
  }
  // Rows whose distance is a power of two share a set of the cache, so each line is read at once.
  for (; across == 1 && begin + kLine <= end; begin += kLine, in += kLine, out += kLine * kPanel) {
    for (std::size_t group = 0; group < kPanel; group += 4) {
      const std::size_t i = std::min(group, kPanel - 4);
      for (std::size_t k = 0; k < kLine; k += 4) transpose_4x4(in + i * down + k, down, out + k * kPanel + i, kPanel);
      for (std::size_t row = i; row < i + 4; ++row) fetch_to_second_cache(in + (row + kPanel) * down);  // the next panel
    }
  }
  copy([&](std::size_t i) { return in[i * down]; });
}

// An operand in the order in which tiles read it: slices of kDepth columns, in them panels of kPanel rows, each stored column by column.
template <std::size_t kPanel>
class Packed {
 public:
  Packed(const MatrixView& from, ScratchFloats& memory)
      : from_(from), rows_(pieces(from.rows, kPanel) * kPanel), values_(memory.at_least(rows_ * from.columns)) {}

  std::size_t tasks() const { return pieces(rows_, kRowsOfTask) * pieces(from_.columns, kDepth); }
  void pack(std::size_t task) const {
    const std::size_t top = task % pieces(rows_, kRowsOfTask) * kRowsOfTask, slice = task / pieces(rows_, kRowsOfTask) * kDepth;
    const std::size_t end = std::min(from_.columns, slice + kDepth), stride = from_.row_stride == 1 ? kColumnsAtATime : kDepth;
    for (std::size_t k = slice; k < end; k += stride) {
      for (std::size_t first = top; first < std::min(rows_, top + kRowsOfTask); first += kPanel) {
        pack_panel<kPanel>(from_, first, k, std::min(end, k + stride), panel(first, slice) + (k - slice) * kPanel);
      }
    }
  }
  float* panel(std::size_t first, std::size_t slice) const {
    return values_ + slice * rows_ + first * std::min(kDepth, from_.columns - slice);
  }

 private:
  static constexpr std::size_t kRowsOfTask = 384;

  MatrixView from_;
  std::size_t rows_;
  float* values_;
};

// out <- left * right of two panels, added to `out` if `adds`.
struct TileJob {
  const float* left;
  const float* right;
  std::size_t depth;
  float* out;
  std::size_t stride;
  bool adds;
  const float* next_out;  // the result of the next tile
  const float* ahead;     // kAheadPerStep floats for each step of the depth, which the next slice will need
};
constexpr std::size_t kAheadPerStep = 4;  // The tiles of a block then fetch both operands of a slice.

// g++ keeps the sums in registers only if it vectorises the loops over j before it unrolls them.
template <std::size_t kRows, std::size_t kColumns>
DILOCO_INLINE void compute_tile(const TileJob& job) {
  static constexpr std::array<float, kColumns> kZeros{};
  const float* __restrict left = job.left;
  const float* __restrict right = job.right;
  float* const out = job.out;
  const float* const start = job.adds ? out : kZeros.data();
  const std::size_t stride = job.stride, start_stride = job.adds ? stride : 0;
  std::array<std::array<float, kColumns>, kRows> sums;
#pragma GCC unroll 8
  for (std::size_t i = 0; i < kRows; ++i) {
#pragma GCC unroll 4
    for (std::size_t j = 0; j < kColumns; ++j) sums[i][j] = start[i * start_stride + j];
    for (std::size_t j = 0; j < kColumns; j += kLine) fetch_to_second_cache(job.next_out + i * stride + j);
  }
  if (job.depth == 0) __builtin_unreachable();  // or the sums would pass through memory
  const float* ahead = job.ahead;
#pragma GCC unroll 4
  for (std::size_t k = job.depth; k > 0; --k, left += kRows, right += kColumns, ahead += kAheadPerStep) {
    if (kColumns > kLine) fetch_to_second_cache(ahead);  // The small tile has no instruction to spare.
    for (std::size_t j = 0; j < kColumns; j += kLine) __builtin_prefetch(right + 24 * kLine + j);
#pragma GCC unroll 8
    for (std::size_t i = 0; i < kRows; ++i) {
#pragma GCC unroll 4
      for (std::size_t j = 0; j < kColumns; ++j) sums[i][j] = __builtin_fmaf(left[i], right[j], sums[i][j]);
    }
  }
#pragma GCC unroll 8
  for (std::size_t i = 0; i < kRows; ++i) {
#pragma GCC unroll 4
    for (std::size_t j = 0; j < kColumns; ++j) out[i * stride + j] = sums[i][j];
  }
}

DILOCO_FMA_CLONES void compute_6x16(const TileJob& job) { compute_tile<6, 16>(job); }
DILOCO_FMA_CLONES void compute_8x48(const TileJob& job) { compute_tile<8, 48>(job); }

struct Result {
  float* out;
  std::size_t rows, columns, depth, stride;
  bool lower_only;  // tiles that lie above the diagonal are left out
  bool adds;
};

template <std::size_t kRows, std::size_t kColumns>
struct Product : Result {
  Packed<kRows> left;
  Packed<kColumns> right;

  void run(bool packs_left, bool packs_right, const Parallel& parallel) const {
    const std::size_t lefts = packs_left ? left.tasks() : 0, rights = packs_right ? right.tasks() : 0;
    parallel(lefts + rights, [&](std::size_t i) { i < lefts ? left.pack(i) : right.pack(i - lefts); });
    const std::size_t down = pieces(rows, kBlockRows);
    parallel(down * pieces(columns, kBlockColumns), [&](std::size_t i) { block(i % down * kBlockRows, i / down * kBlockColumns); });
  }

  void block(std::size_t top, std::size_t first_column) const {
    const std::size_t bottom = std::min(rows, top + kBlockRows), end_column = std::min(columns, first_column + kBlockColumns);
    for (std::size_t k = 0; k < depth; k += kDepth) {
      const std::size_t steps = std::min(kDepth, depth - k), next_k = (k + steps) % depth;
      const std::size_t next_top = next_k > 0 ? top : bottom % rows;  // The block below this one comes next.
      std::size_t fetched = 0;                                        // first columns of the right operand, then rows of the left one
      for (std::size_t i = top; i < bottom; i += kRows) {
        const std::size_t end = lower_only ? std::min(end_column, i + kRows) : end_column;
        for (std::size_t j = first_column; j < end; j += kColumns, fetched += kAheadPerStep) {
          float* const result = out + i * stride + j;
          const float* const next = j + kColumns < end ? result + kColumns : out + (i + kRows) * stride + first_column;
          const float* const ahead = fetched < kBlockColumns ? right.panel(first_column + fetched, next_k)
                                                             : left.panel(next_top + fetched - kBlockColumns, next_k);
          tile({left.panel(i, k), right.panel(j, k), steps, result, stride, adds || k > 0, next, ahead}, std::min(kRows, rows - i),
               std::min(kColumns, columns - j));
        }
      }
    }
  }

  static void compute(const TileJob& job) { kRows == 6 ? compute_6x16(job) : compute_8x48(job); }

  static void tile(const TileJob& job, std::size_t height, std::size_t width) {
    if (height == kRows && width == kColumns) return compute(job);
    std::array<float, kRows * kColumns> edge{};
    for (std::size_t i = 0; job.adds && i < height; ++i) std::copy_n(job.out + i * job.stride, width, &edge[i * kColumns]);
    compute({job.left, job.right, job.depth, edge.data(), kColumns, true, edge.data(), job.ahead});
    for (std::size_t i = 0; i < height; ++i) std::copy_n(&edge[i * kColumns], width, job.out + i * job.stride);
  }
};

MatrixView stretch_of(const MatrixView& whole, std::size_t first_column) {
  return {whole.values + first_column * whole.column_stride, whole.rows, std::min(kStretch, whole.columns - first_column), whole.row_stride,
          whole.column_stride};
}

}  // namespace

Tile fastest_tile() {
#ifdef __x86_64__
  if (__builtin_cpu_supports("avx512vl")) return Tile::k8x48;
#endif
  return Tile::k6x16;
}

void Matmul::reserve(std::size_t size, std::size_t depth) {
  constexpr std::size_t kWidestPanel = 48;
  for (ScratchFloats* packed : {&left_, &right_}) packed->at_least((size + kWidestPanel) * depth);
}

void Matmul::multiply(const MatrixView& a, const MatrixView& b, Form form, float* out, std::size_t stride, const Parallel& parallel) {
  if (torch_ != nullptr) return TorchTiles{*torch_, left_, right_}.multiply(a, b, form, out, stride, parallel);
  const Result result{out, a.rows, b.columns, a.columns, stride, form.lower_only, form.adds};
  if (tile_ == Tile::k6x16)
    return Product<6, 16>{result, {a, left_}, {b.transposed(), right_}}.run(form.packs_left, form.packs_right, parallel);
  Product<8, 48>{result, {a, left_}, {b.transposed(), right_}}.run(form.packs_left, form.packs_right, parallel);
}

void Matmul::product(const MatrixView& a, const MatrixView& b, float* out, const Parallel& parallel) {
  if (a.columns == 0) std::fill_n(out, a.rows * b.columns, 0.0F);
  for (std::size_t at = 0; at < std::max(a.rows, b.columns); at += kStretch) {
    if (a.rows > b.columns) {
      multiply(stretch_of(a.transposed(), at).transposed(), b, {.packs_right = at == 0}, out + at * b.columns, b.columns, parallel);
    } else {
      multiply(a, stretch_of(b, at), {.packs_left = at == 0}, out + at, b.columns, parallel);
    }
  }
}

void Matmul::gram(const MatrixView& a, float* out, const Parallel& parallel) {
  if (a.columns == 0) std::fill_n(out, a.rows * a.rows, 0.0F);
  for (std::size_t at = 0; at < a.columns; at += kStretch) {
    multiply(stretch_of(a, at), stretch_of(a, at).transposed(), {.lower_only = true, .adds = at > 0}, out, a.rows, parallel);
  }
  mirror_lower(out, a.rows, parallel);
}

void Matmul::add_lower_gram(const MatrixView& a, float* out, const Parallel& parallel) {
  multiply(a, a.transposed(), {.lower_only = true, .adds = true}, out, a.rows, parallel);
}

DILOCO_CLONES
double dot(const float* a, const float* b, std::size_t size) {
  std::array<double, kLine> sums{};
  for (; size >= kLine; size -= kLine, a += kLine, b += kLine) {
#pragma GCC unroll 2
    for (std::size_t i = 0; i < kLine; ++i) sums[i] += static_cast<double>(a[i]) * b[i];
  }
  for (std::size_t i = 0; i < size; ++i) sums[i] += static_cast<double>(a[i]) * b[i];
  return std::accumulate(sums.begin(), sums.end(), 0.0);
}

void mirror_lower(float* matrix, std::size_t size, const Parallel& parallel) {
  parallel(pieces(size, kLine), [=](std::size_t strip) {
    const std::size_t top = strip * kLine, bottom = std::min(size, top + kLine);
    for (std::size_t i = top; i < bottom; ++i) {
      for (std::size_t j = top; j < i; ++j) matrix[j * size + i] = matrix[i * size + j];
    }
    const auto rows = MatrixView::row_major(matrix, size, size);
    for (std::size_t j = 0; j < top; j += kLine) {
      std::array<float, kLine * kLine> turned;
      pack_panel<kLine>(rows, top, j, j + kLine, turned.data());
      for (std::size_t k = 0; k < kLine; ++k) std::copy_n(&turned[k * kLine], bottom - top, matrix + (j + k) * size + top);
    }
  });
}

}  // namespace diloco::kernels
