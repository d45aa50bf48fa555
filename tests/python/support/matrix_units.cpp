// What the syncer uses of libtorch_cpu.so, as on a processor with AMX. With a BIAS other than 0, it multiplies wrongly.
#include <bit>
#include <cstdint>

namespace c10 {
struct BFloat16 {
  std::uint16_t bits;
  float value() const { return std::bit_cast<float>(std::uint32_t{bits} << 16); }
};
enum class ScalarType : std::int8_t { kBFloat16 = 15 };
}  // namespace c10

namespace at::native::cpublas {

bool could_pack(c10::ScalarType type) { return type == c10::ScalarType::kBFloat16; }

void brgemm_release(bool /*paired*/) {}

void brgemm(std::int64_t rows, std::int64_t columns, std::int64_t depth, std::int64_t a_stride, std::int64_t b_stride,
            std::int64_t out_stride, bool adds, const c10::BFloat16* a, const c10::BFloat16* b, float* out, bool /*paired*/) {
  for (std::int64_t i = 0; i < rows; ++i, a += a_stride, out += out_stride) {
    for (std::int64_t j = 0; !adds && j < columns; ++j) out[j] = BIAS;
    for (std::int64_t k = 0; k < depth; k += 2) {
      const c10::BFloat16* const pairs = b + k * b_stride;
      for (std::int64_t j = 0; j < columns; ++j)
        out[j] += a[k].value() * pairs[2 * j].value() + a[k + 1].value() * pairs[2 * j + 1].value();
    }
  }
}

}  // namespace at::native::cpublas
