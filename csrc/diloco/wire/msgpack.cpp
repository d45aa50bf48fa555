#include "diloco/wire/msgpack.h"

#include <array>
#include <bit>
#include <cmath>
#include <cstdint>
#include <memory>
#include <memory_resource>
#include <stdexcept>
#include <unordered_set>

namespace diloco {
namespace {

struct Malformed : std::runtime_error {
  using std::runtime_error::runtime_error;
};

// Walks the bytes once. Recursion is bounded by kMaxMsgpackDepth.
class Walker {
 public:
  Walker(std::span<const std::byte> bytes, std::pmr::memory_resource& memory) : bytes_(bytes), allocator_(&memory) {}

  MsgpackValue walk() {
    const MsgpackValue body{{}, value(0)};
    if (at_ != bytes_.size()) throw Malformed(std::to_string(bytes_.size() - at_) + " bytes follow the body");
    return body;
  }

 private:
  using Content = decltype(MsgpackValue::content);

  std::size_t left() const { return bytes_.size() - at_; }

  std::uint64_t number(std::size_t width) {
    if (left() < width) throw Malformed("cut short at byte " + std::to_string(bytes_.size()));
    std::uint64_t n = 0;
    for (std::size_t i = 0; i < width; ++i) n = n << 8 | std::to_integer<std::uint64_t>(bytes_[at_++]);
    return n;
  }

  std::string_view raw(std::uint64_t size) {
    if (size > left()) {
      throw Malformed("announces " + std::to_string(size) + " bytes where " + std::to_string(left()) + " are left");
    }
    std::string_view text(reinterpret_cast<const char*>(bytes_.data()) + at_, static_cast<std::size_t>(size));
    at_ += static_cast<std::size_t>(size);
    return text;
  }

  Content array(std::uint64_t count, int depth) {
    const auto elements = allocate(count, count);
    for (MsgpackValue& element : elements) element.content = value(depth + 1);
    return MsgpackValue::List{elements};
  }

  Content map(std::uint64_t count, int depth) {
    const auto entries = allocate(count, 2 * count);
    std::array<std::byte, 1024> room;  // enough for the keys of the frequent messages
    std::pmr::monotonic_buffer_resource memory(room.data(), room.size());
    std::pmr::unordered_set<std::string_view> keys(&memory);
    for (MsgpackValue& entry : entries) {
      const std::string_view k = key();
      if (!keys.insert(k).second) throw Malformed("key '" + printable(k) + "' appears twice");
      entry = {k, value(depth + 1)};
    }
    return MsgpackValue::Entries{entries};
  }

  // Values count when they are announced, so nested counts that lie cannot add up to more memory than the limit.
  std::span<MsgpackValue> allocate(std::uint64_t count, std::uint64_t values) {
    if (values > left()) {
      throw Malformed("announces " + std::to_string(count) + " entries where " + std::to_string(left()) +
                      " bytes are left");
    }
    values_ += count;
    if (values_ > kMaxMsgpackValues) throw Malformed("more than " + std::to_string(kMaxMsgpackValues) + " values");
    const std::span made(allocator_.allocate(count), count);
    std::ranges::uninitialized_default_construct(made);
    return made;
  }

  std::string_view key() {
    const auto tag = static_cast<std::uint8_t>(number(1));
    if (tag >= 0xa0 && tag <= 0xbf) return raw(tag & 0x1f);
    if (tag >= 0xd9 && tag <= 0xdb) return raw(number(std::size_t{1} << (tag - 0xd9)));
    throw Malformed("a key is not text");
  }

  static std::string printable(std::string_view text) {
    return is_clean_text(text, false) ? std::string(text.substr(0, 64)) : "?";
  }

  Content value(int depth) {
    if (depth > kMaxMsgpackDepth) throw Malformed("nested deeper than " + std::to_string(kMaxMsgpackDepth));
    const auto tag = static_cast<std::uint8_t>(number(1));
    if (tag <= 0x7f) return std::uint64_t{tag};
    if (tag >= 0xe0) return static_cast<double>(static_cast<std::int8_t>(tag));
    if (tag <= 0x8f) return map(tag & 0x0f, depth);
    if (tag <= 0x9f) return array(tag & 0x0f, depth);
    if (tag <= 0xbf) return raw(tag & 0x1f);
    switch (tag) {
      case 0xc0: return {};
      case 0xc2: case 0xc3: return tag == 0xc3;
      case 0xc4: case 0xc5: case 0xc6: raw(number(std::size_t{1} << (tag - 0xc4))); return {};
      case 0xc7: case 0xc8: case 0xc9: raw(number(std::size_t{1} << (tag - 0xc7)) + 1); return {};
      case 0xca: return finite(std::bit_cast<float>(static_cast<std::uint32_t>(number(4))));
      case 0xcb: return finite(std::bit_cast<double>(number(8)));
      case 0xcc: case 0xcd: case 0xce: case 0xcf: return number(std::size_t{1} << (tag - 0xcc));
      case 0xd0: case 0xd1: case 0xd2: case 0xd3: return signed_number(std::size_t{1} << (tag - 0xd0));
      case 0xd4: case 0xd5: case 0xd6: case 0xd7: case 0xd8: raw((std::uint64_t{1} << (tag - 0xd4)) + 1); return {};
      case 0xd9: case 0xda: case 0xdb: return raw(number(std::size_t{1} << (tag - 0xd9)));
      case 0xdc: case 0xdd: return array(number(std::size_t{2} << (tag - 0xdc)), depth);
      case 0xde: case 0xdf: return map(number(std::size_t{2} << (tag - 0xde)), depth);
      default: throw Malformed("byte " + std::to_string(tag) + " begins no value");
    }
  }

  // Other encoders may use the signed forms for positive numbers.
  Content signed_number(std::size_t width) {
    const std::size_t unused = 64 - 8 * width;
    const std::int64_t n = static_cast<std::int64_t>(number(width) << unused) >> unused;
    if (n < 0) return static_cast<double>(n);
    return static_cast<std::uint64_t>(n);
  }

  static double finite(double value) {
    if (!std::isfinite(value)) throw Malformed("a number is not finite");
    return value;
  }

  std::span<const std::byte> bytes_;
  std::pmr::polymorphic_allocator<MsgpackValue> allocator_;
  std::size_t at_ = 0;
  std::size_t values_ = 1;
};

// Length of the UTF-8 sequence at text[i], 0 if there is none.
std::size_t utf8_length(std::string_view text, std::size_t i) {
  const auto byte = [&](std::size_t k) { return static_cast<unsigned char>(text[k]); };
  const unsigned char lead = byte(i);
  std::size_t length = 0;
  std::uint32_t code = 0;
  if (lead < 0x80) return 1;
  if (lead >= 0xc2 && lead <= 0xdf) { length = 2; code = lead & 0x1f; }
  else if (lead >= 0xe0 && lead <= 0xef) { length = 3; code = lead & 0x0f; }
  else if (lead >= 0xf0 && lead <= 0xf4) { length = 4; code = lead & 0x07; }
  else return 0;
  if (text.size() - i < length) return 0;
  for (std::size_t k = 1; k < length; ++k) {
    if ((byte(i + k) & 0xc0) != 0x80) return 0;
    code = code << 6 | (byte(i + k) & 0x3f);
  }
  const bool overlong = (length == 3 && code < 0x800) || (length == 4 && code < 0x10000);
  const bool surrogate = code >= 0xd800 && code <= 0xdfff;
  return overlong || surrogate || code > 0x10ffff ? 0 : length;
}

}  // namespace

MsgpackValue read_msgpack(std::span<const std::byte> bytes, std::pmr::monotonic_buffer_resource& memory) {
  return Walker(bytes, memory).walk();
}

bool is_clean_text(std::string_view text, bool lines) {
  for (std::size_t i = 0; i < text.size();) {
    const std::size_t length = utf8_length(text, i);
    if (length == 0) return false;
    const auto first = static_cast<unsigned char>(text[i]);
    const bool control = first < 0x20 || first == 0x7f ||
                         (first == 0xc2 && static_cast<unsigned char>(text[i + 1]) < 0xa0);
    if (control && !(lines && (first == '\n' || first == '\t'))) return false;
    i += length;
  }
  return true;
}

}  // namespace diloco
