#include "diloco/kernels/matmul.h"

#include <algorithm>
#include <array>

#include "diloco/kernels/clones.h"

namespace diloco::kernels {
namespace {

// A tile of the result stays in registers: 12 of the 16 that AVX2 has.
constexpr std::size_t kTileRows = 6, kTileColumns = 16;
// Over this depth, the right operand of a tile stays in the first cache and the left one of a block in the second.
constexpr std::size_t kDepth = 256;
// What one thread computes at a time.
constexpr std::size_t kBlockRows = 16 * kTileRows, kBlockColumns = 16 * kTileColumns;

constexpr std::size_t pieces(std::size_t size, std::size_t piece) { return (size + piece - 1) / piece; }

// Panels of kWidth rows, each stored column by column. Zeros fill the last panel.
template <std::size_t kWidth>
void pack(const MatrixView& from, std::vector<float>& to, const Parallel& parallel) {
  constexpr std::size_t kRowsAtATime = 8 * kWidth;
  to.resize(std::max(to.size(), pieces(from.rows, kWidth) * kWidth * from.columns));
  parallel(pieces(from.rows, kRowsAtATime), [&](std::size_t piece) {
    const std::size_t end = std::min(from.rows, (piece + 1) * kRowsAtATime);
    for (std::size_t first = piece * kRowsAtATime; first < end; first += kWidth) {
      const std::size_t rows = std::min(kWidth, end - first);
      const float* in = from.values + first * from.row_stride;
      float* out = to.data() + first * from.columns;
      for (std::size_t k = 0; k < from.columns; ++k, in += from.column_stride, out += kWidth) {
        for (std::size_t i = 0; i < kWidth; ++i) out[i] = i < rows ? in[i * from.row_stride] : 0.0F;
      }
    }
  });
}

// tile += left * right, of two packed panels.
DILOCO_CLONES
void add_to_tile(const float* __restrict left, const float* __restrict right, std::size_t depth, float* __restrict tile) {
  // g++ keeps the sums in registers only if it vectorises the loop over j before it unrolls it.
  std::array<std::array<float, kTileColumns>, kTileRows> sums;
#pragma GCC unroll 6
  for (std::size_t i = 0; i < kTileRows; ++i) {
#pragma GCC unroll 2
    for (std::size_t j = 0; j < kTileColumns; ++j) sums[i][j] = tile[i * kTileColumns + j];
  }
  for (std::size_t k = 0; k < depth; ++k, left += kTileRows, right += kTileColumns) {
#pragma GCC unroll 6
    for (std::size_t i = 0; i < kTileRows; ++i) {
#pragma GCC unroll 2
      for (std::size_t j = 0; j < kTileColumns; ++j) sums[i][j] = __builtin_fmaf(left[i], right[j], sums[i][j]);
    }
  }
#pragma GCC unroll 6
  for (std::size_t i = 0; i < kTileRows; ++i) {
#pragma GCC unroll 2
    for (std::size_t j = 0; j < kTileColumns; ++j) tile[i * kTileColumns + j] = sums[i][j];
  }
}

struct Product {
  const float* left;
  const float* right;
  std::size_t rows, columns, depth;
  bool lower_only;  // tiles that lie above the diagonal are left out
  float* out;

  void block(std::size_t top, std::size_t first_column) const {
    const std::size_t bottom = std::min(rows, top + kBlockRows);
    const std::size_t end_column = std::min(lower_only ? bottom : columns, first_column + kBlockColumns);
    constexpr std::size_t kTile = kTileRows * kTileColumns;
    alignas(64) std::array<float, kBlockRows * kBlockColumns> tiles;
    const auto for_each_tile = [&](const auto& visit) {
      float* tile = tiles.data();
      for (std::size_t j = first_column; j < end_column; j += kTileColumns) {
        for (std::size_t i = top; i < bottom; i += kTileRows, tile += kTile) {
          if (!lower_only || j < i + kTileRows) visit(i, j, tile);
        }
      }
    };
    for_each_tile([](std::size_t, std::size_t, float* tile) { std::fill_n(tile, kTile, 0.0F); });
    for (std::size_t k = 0; k < depth; k += kDepth) {
      for_each_tile([&](std::size_t i, std::size_t j, float* tile) {
        add_to_tile(left + i * depth + k * kTileRows, right + j * depth + k * kTileColumns, std::min(kDepth, depth - k), tile);
      });
    }
    for_each_tile([&](std::size_t i, std::size_t j, const float* tile) {
      for (std::size_t row = i; row < std::min(bottom, i + kTileRows); ++row, tile += kTileColumns) {
        std::copy_n(tile, std::min(kTileColumns, columns - j), out + row * columns + j);
      }
    });
  }
};

}  // namespace

void Matmul::multiply(const MatrixView& a, const MatrixView& b, bool lower_only, float* out, const Parallel& parallel) {
  pack<kTileRows>(a, left_, parallel);
  pack<kTileColumns>(b.transposed(), right_, parallel);
  const Product product{left_.data(), right_.data(), a.rows, b.columns, a.columns, lower_only, out};
  const std::size_t down = pieces(a.rows, kBlockRows);
  parallel(down * pieces(b.columns, kBlockColumns), [&](std::size_t i) { product.block(i % down * kBlockRows, i / down * kBlockColumns); });
}

void Matmul::product(const MatrixView& a, const MatrixView& b, float* out, const Parallel& parallel) {
  multiply(a, b, false, out, parallel);
}

void Matmul::gram(const MatrixView& a, float* out, const Parallel& parallel) {
  multiply(a, a.transposed(), true, out, parallel);
  constexpr std::size_t kStrip = 16;  // a cache line of every row below
  const std::size_t size = a.rows;
  parallel(pieces(size, kStrip), [&](std::size_t strip) {
    for (std::size_t j = strip * kStrip; j < size; ++j) {
      for (std::size_t i = strip * kStrip; i < std::min(j, (strip + 1) * kStrip); ++i) out[i * size + j] = out[j * size + i];
    }
  });
}

}  // namespace diloco::kernels
