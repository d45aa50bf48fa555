#include "diloco/codec/exponents.h"

#include <algorithm>
#include <cstring>

namespace diloco {
namespace {

constexpr unsigned kExponentBits = 0x7f, kSignBit = 0x80;
constexpr unsigned kSpelledOut = 7;  // in place of a distance from the largest exponent: the byte follows at the end

// Where the parts begin. Byte 0 has the largest exponent, and the codes follow it.
struct PackedParts {
  PackedParts(std::size_t width, std::size_t count) : low(1 + (count + 1) / 2), spelled(low + count * (width - 1)) {}
  std::size_t low, spelled;
};

template <std::size_t kWidth>
BufferPtr pack_elements(const std::byte* plain, std::size_t count) {
  const auto high = [plain](std::size_t i) { return std::to_integer<unsigned>(plain[i * kWidth + kWidth - 1]); };
  unsigned largest = 0;
  for (std::size_t i = 0; i < count; ++i) largest = std::max(largest, high(i) & kExponentBits);
  const auto distance = [&](std::size_t i) { return std::min(largest - (high(i) & kExponentBits), kSpelledOut); };
  PackedParts at(kWidth, count);
  std::size_t bytes = at.spelled;
  for (std::size_t i = 0; i < count; ++i) bytes += distance(i) == kSpelledOut;
  if (bytes >= count * kWidth) return nullptr;
  BufferPtr packed = Buffer::make(bytes);
  std::byte* const out = packed->data();
  out[0] = static_cast<std::byte>(largest);
  for (std::size_t i = 0; i < count; ++i) {
    const unsigned code = distance(i) | (high(i) & kSignBit) >> 4;
    out[1 + i / 2] |= static_cast<std::byte>(code << (i % 2 * 4));
    std::memcpy(out + at.low + i * (kWidth - 1), plain + i * kWidth, kWidth - 1);
    if ((code & kSpelledOut) == kSpelledOut) out[at.spelled++] = static_cast<std::byte>(high(i));
  }
  return packed;
}

template <std::size_t kWidth>
BufferPtr unpack_elements(std::span<const std::byte> packed, std::size_t count) {
  PackedParts at(kWidth, count);
  if (packed.size() < at.spelled) return nullptr;
  BufferPtr plain = Buffer::make(count * kWidth);
  std::byte* const out = plain->data();
  const auto largest = std::to_integer<unsigned>(packed[0]);
  for (std::size_t i = 0; i < count; ++i) {
    const unsigned code = std::to_integer<unsigned>(packed[1 + i / 2]) >> (i % 2 * 4), distance = code & kSpelledOut;
    if (distance == kSpelledOut && at.spelled == packed.size()) return nullptr;
    std::memcpy(out + i * kWidth, &packed[at.low + i * (kWidth - 1)], kWidth - 1);
    out[i * kWidth + kWidth - 1] =
        distance == kSpelledOut ? packed[at.spelled++] : static_cast<std::byte>((largest - distance) | (code << 4 & kSignBit));
  }
  return at.spelled == packed.size() ? plain : nullptr;
}

}  // namespace

BufferPtr pack_exponents(std::span<const std::byte> plain, std::size_t width) {
  return width == 4 ? pack_elements<4>(plain.data(), plain.size() / 4) : pack_elements<2>(plain.data(), plain.size() / 2);
}

BufferPtr unpack_exponents(std::span<const std::byte> packed, std::size_t width, std::size_t count) {
  return width == 4 ? unpack_elements<4>(packed, count) : unpack_elements<2>(packed, count);
}

}  // namespace diloco
