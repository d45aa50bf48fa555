#include "diloco/kernels/cpu/torch_tiles.h"

#include <algorithm>
#include <array>
#include <bit>
#include <exception>

#include "diloco/kernels/vectors.h"

namespace diloco::kernels {
namespace {

// A word is two bf16 that follow each other in the depth. Words are moved as floats.
constexpr std::size_t kPanel = 64;   // rows of an operand that are packed together, and columns of a tile
constexpr std::size_t kSlice = 256;  // words of the depth that one call takes
constexpr std::size_t kLine = 16;    // words of a cache line, which AMX takes at a time
constexpr std::size_t kTask = 192;   // rows and columns of the result that a thread computes at a time
constexpr std::size_t kRowsAhead = 8;

constexpr std::size_t rounded_up(std::size_t size, std::size_t unit) { return (size + unit - 1) / unit * unit; }

// Rows whose distance is a power of two would share a set of the cache.
constexpr std::size_t row_stride(std::size_t words) { return words + kLine; }

// The operands are finite.
DILOCO_INLINE float word_of(float first, float second) {
  const auto rounded = [](float value) {
    const auto bits = std::bit_cast<std::uint32_t>(value);
    return bits + 0x7fffU + ((bits >> 16) & 1U);
  };
  return std::bit_cast<float>((rounded(first) >> 16) | (rounded(second) & 0xffff0000U));
}

// Writes `words` words for each of kPanel rows, from a view whose depth lies along the memory. Zeros fill what the view lacks.
DILOCO_CLONES
void words_by_row(const MatrixView& from, std::size_t words, float* out) {
  for (std::size_t i = 0; i < kPanel; ++i, out += row_stride(words)) {
    const std::size_t depth = i < from.rows ? from.columns : 0;
    const float* const in = depth > 0 ? from.values + i * from.row_stride : from.values;
    look_ahead(in, 2 * from.row_stride * sizeof(float), depth * sizeof(float));
    std::size_t done = depth / 2;
    for (std::size_t k = 0; k < done; ++k) out[k] = word_of(in[2 * k], in[2 * k + 1]);
    if (depth % 2 == 1) out[done++] = word_of(in[depth - 1], 0.0F);
    std::fill(out + done, out + words, 0.0F);
  }
}

// Writes kPanel rows for each of `words` words, from a view whose rows lie side by side in the memory.
DILOCO_CLONES
void words_by_depth(const MatrixView& from, std::size_t words, float* out) {
  static constexpr std::array<float, kPanel> kZeros{};
  const auto column = [&](std::size_t k) {
    if (k >= from.columns) return kZeros.data();
    const float* const in = from.values + k * from.column_stride;
    look_ahead(in, kRowsAhead * from.column_stride * sizeof(float), kPanel * sizeof(float));
    return in;
  };
  for (std::size_t k = 0; k < words; ++k, out += kPanel) {
    const float *const first = column(2 * k), *const second = column(2 * k + 1);
    for (std::size_t i = 0; i < from.rows; ++i) out[i] = word_of(first[i], second[i]);
    if (from.rows < kPanel) std::fill(out + from.rows, out + kPanel, 0.0F);
  }
}

DILOCO_CLONES
void transpose(const float* in, std::size_t in_stride, std::size_t rows, std::size_t columns, float* out, std::size_t out_stride) {
  for (std::size_t top = 0; top < rows; top += kLine) {
    for (std::size_t j = 0; j < columns; j += 4) {
      for (std::size_t i = top; i < top + kLine; i += 4)
        transpose_4x4(in + i * in_stride + j, in_stride, out + j * out_stride + i, out_stride);
    }
  }
}

// An operand in slices of the depth, each of which has panels of rows. The left operand is stored by row, and the right one by depth.
class Operand {
 public:
  Operand(const MatrixView& from, bool left, ScratchFloats& memory)
      : from_(from),
        left_(left),
        rows_(rounded_up(from.rows, kPanel)),
        words_(rounded_up((from.columns + 1) / 2, kLine)),
        values_(memory.at_least(rows_ * (words_ + slices() * kLine))) {}

  std::size_t slices() const { return (words_ + kSlice - 1) / kSlice; }
  std::size_t words(std::size_t slice) const { return std::min(kSlice, words_ - slice * kSlice); }
  float* panel(std::size_t first, std::size_t slice) const {
    return values_ + slice * rows_ * row_stride(kSlice) + first * row_stride(words(slice));
  }

  std::size_t tasks() const { return rows_ / kPanel * slices(); }
  void pack(std::size_t task) const {
    const std::size_t first = task % (rows_ / kPanel) * kPanel, slice = task / (rows_ / kPanel);
    const std::size_t most = 2 * kSlice, begin = slice * most, count = words(slice);
    const MatrixView part{from_.values + first * from_.row_stride + begin * from_.column_stride, std::min(kPanel, from_.rows - first),
                          std::min(most, from_.columns - begin), from_.row_stride, from_.column_stride};
    const bool by_row = from_.column_stride == 1;
    const auto convert = by_row ? words_by_row : words_by_depth;
    float* const out = panel(first, slice);
    if (by_row == left_) return convert(part, count, out);
    alignas(64) std::array<float, kPanel * row_stride(kSlice)> turned;
    convert(part, count, turned.data());
    if (by_row) return transpose(turned.data(), row_stride(count), kPanel, count, out, kPanel);
    transpose(turned.data(), kPanel, count, kPanel, out, row_stride(count));
  }

 private:
  MatrixView from_;
  bool left_;
  std::size_t rows_, words_;
  float* values_;
};

}  // namespace

void TorchTiles::multiply(const MatrixView& a, const MatrixView& b, Matmul::Form form, float* out, std::size_t stride,
                          const Parallel& parallel) const {
  const Operand of_a(a, true, left), of_b(b.transposed(), false, right);
  const std::size_t lefts = form.packs_left ? of_a.tasks() : 0, rights = form.packs_right ? of_b.tasks() : 0;
  parallel(lefts + rights, [&](std::size_t i) { i < lefts ? of_a.pack(i) : of_b.pack(i - lefts); });

  const auto as_signed = [](std::size_t size) { return static_cast<std::int64_t>(size); };
  const std::size_t down = (a.rows + kTask - 1) / kTask;
  parallel(down * ((b.columns + kTask - 1) / kTask), [&](std::size_t task) {
    const std::size_t top = task % down * kTask, bottom = std::min(a.rows, top + kTask);
    const std::size_t first = task / down * kTask, end = std::min(b.columns, first + kTask);
    if (form.lower_only && first >= bottom) return;
    try {
      for (std::size_t slice = 0; slice < of_a.slices(); ++slice) {
        for (std::size_t j = first; j < end; j += kPanel) {
          const std::size_t i = form.lower_only ? std::max(top, j) : top, words = of_a.words(slice);
          product.multiply(as_signed(bottom - i), as_signed(std::min(kPanel, end - j)), as_signed(2 * words),
                           as_signed(2 * row_stride(words)), kPanel, as_signed(stride), form.adds || slice > 0, of_a.panel(i, slice),
                           of_b.panel(j, slice), out + i * stride + j, true);
        }
      }
      product.release(true);
    } catch (const std::exception&) {
      product.failed = true;
      for (std::size_t i = top; i < bottom; ++i) std::fill(out + i * stride + first, out + i * stride + end, 0.0F);
    }
  });
}

}  // namespace diloco::kernels
