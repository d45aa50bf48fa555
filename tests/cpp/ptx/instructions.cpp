#include "ptx/instructions.h"

#include <algorithm>
#include <bit>
#include <cmath>
#include <cstring>
#include <limits>
#include <map>
#include <utility>

namespace diloco::test::ptx {
namespace {

using Opcodes = std::map<std::string, Meaning>;
using std::int16_t, std::int32_t, std::int64_t, std::int8_t, std::uint16_t, std::uint32_t, std::uint64_t, std::uint8_t;

// The meaning of `opcode d, a, b, ...` for a lambda that computes d. Its signature gives the types of the operands.
template <class F, class Result, class... Sources>
Meaning computed_by(Result (F::*)(Sources...) const) {
  const Execute execute = [](const Instruction& instruction, DeviceThread& thread) {
    [&]<std::size_t... kIndex>(std::index_sequence<kIndex...>) {
      thread.write(instruction.operands[0], F{}(thread.read<Sources>(instruction.operands[1 + kIndex])...));
    }(std::index_sequence_for<Sources...>{});
  };
  return {execute, 1 + sizeof...(Sources)};
}

template <class F>
void define(Opcodes& opcodes, const std::string& opcode, F) {
  opcodes[opcode] = computed_by(&F::operator());
}

template <Space kSpace, class T, std::size_t kCount>
void define_transfers(Opcodes& opcodes, const std::string& suffix) {
  const Execute load = [](const Instruction& instruction, DeviceThread& thread) {
    T values[kCount];
    std::memcpy(values, thread.access(kSpace, thread.read<uint64_t>(instruction.operands[kCount]), sizeof values), sizeof values);
    for (std::size_t i = 0; i < kCount; ++i) thread.write(instruction.operands[i], values[i]);
  };
  const Execute store = [](const Instruction& instruction, DeviceThread& thread) {
    T values[kCount];
    for (std::size_t i = 0; i < kCount; ++i) values[i] = thread.read<T>(instruction.operands[1 + i]);
    std::memcpy(thread.access(kSpace, thread.read<uint64_t>(instruction.operands[0]), sizeof values), values, sizeof values);
  };
  opcodes["ld" + suffix] = {load, kCount + 1};
  if (kSpace != Space::kParam) opcodes["st" + suffix] = {store, kCount + 1};
}

template <Space kSpace, class T>
void define_vectors(Opcodes& opcodes, const std::string& space, const std::string& type) {
  define_transfers<kSpace, T, 1>(opcodes, space + type);
  define_transfers<kSpace, T, 2>(opcodes, space + ".v2" + type);
  if constexpr (sizeof(T) <= 4) define_transfers<kSpace, T, 4>(opcodes, space + ".v4" + type);
}

// These only move bits, so T is the unsigned integer of the type's size.
template <class T>
void define_moves(Opcodes& opcodes, const std::string& type) {
  define_vectors<Space::kGlobal, T>(opcodes, ".global", type);
  define_vectors<Space::kParam, T>(opcodes, ".param", type);
  define_vectors<Space::kShared, T>(opcodes, ".shared", type);
  define_vectors<Space::kLocal, T>(opcodes, ".local", type);
  define(opcodes, "mov" + type, [](T a) { return a; });
  define(opcodes, "selp" + type, [](T a, T b, bool first) { return first ? a : b; });
}

// Every comparison with a NaN is false here, even `ne`.
template <class T>
void define_comparisons(Opcodes& opcodes, const std::string& type) {
  define(opcodes, "setp.eq" + type, [](T a, T b) { return a == b; });
  define(opcodes, "setp.ne" + type, [](T a, T b) { return a < b || a > b; });
  define(opcodes, "setp.lt" + type, [](T a, T b) { return a < b; });
  define(opcodes, "setp.le" + type, [](T a, T b) { return a <= b; });
  define(opcodes, "setp.gt" + type, [](T a, T b) { return a > b; });
  define(opcodes, "setp.ge" + type, [](T a, T b) { return a >= b; });
}

template <class T>
T divisor(T value) {
  if (value == 0) throw PtxError("an integer is divided by zero");
  return value;
}

template <class T>
void define_integer(Opcodes& opcodes, const std::string& type) {
  constexpr uint32_t kBits = 8 * sizeof(T);
  define_comparisons<T>(opcodes, type);
  // The lower bits of these results do not depend on the sign, and unsigned arithmetic wraps around as the device does.
  define(opcodes, "add" + type, [](uint64_t a, uint64_t b) { return static_cast<T>(a + b); });
  define(opcodes, "sub" + type, [](uint64_t a, uint64_t b) { return static_cast<T>(a - b); });
  define(opcodes, "mul.lo" + type, [](uint64_t a, uint64_t b) { return static_cast<T>(a * b); });
  define(opcodes, "mad.lo" + type, [](uint64_t a, uint64_t b, uint64_t c) { return static_cast<T>(a * b + c); });
  define(opcodes, "min" + type, [](T a, T b) { return std::min(a, b); });
  define(opcodes, "max" + type, [](T a, T b) { return std::max(a, b); });
  if constexpr (kBits < 64)
    define(opcodes, "mul.wide" + type, [](T a, T b) { return static_cast<uint64_t>(a) * static_cast<uint64_t>(b); });
  if constexpr (std::is_signed_v<T>) {
    define(opcodes, "neg" + type, [](uint64_t a) { return static_cast<T>(0 - a); });
    define(opcodes, "abs" + type, [](T a) { return a < 0 ? static_cast<T>(0 - static_cast<uint64_t>(a)) : a; });
    define(opcodes, "shr" + type, [](T a, uint32_t by) { return static_cast<T>(a >> std::min(by, kBits - 1)); });
  } else {
    define(opcodes, "div" + type, [](T a, T b) { return static_cast<T>(a / divisor(b)); });
    define(opcodes, "rem" + type, [](T a, T b) { return static_cast<T>(a % divisor(b)); });
    define(opcodes, "shr" + type, [](T a, uint32_t by) { return static_cast<T>(by < kBits ? a >> by : 0); });
  }
}

// bfi: the lowest bits of `field` replace `length` bits of `base`, from the bit `first` on.
template <class T>
T with_field(T field, T base, uint8_t first, uint8_t length) {
  if (first >= 8 * sizeof(T)) return base;
  const uint64_t mask = (length < 64 ? (uint64_t{1} << length) - 1 : ~uint64_t{0}) << first;
  return static_cast<T>((base & ~mask) | ((uint64_t{field} << first) & mask));
}

// prmt: each nibble of `selector` picks one of the eight bytes of b and a. Its highest bit asks for the sign of that byte instead.
uint32_t permuted(uint32_t a, uint32_t b, uint32_t selector) {
  const uint64_t bytes = uint64_t{b} << 32 | a;
  uint32_t result = 0;
  for (uint32_t i = 0; i < 4; ++i) {
    const uint32_t nibble = selector >> (4 * i);
    const auto byte = static_cast<uint8_t>(bytes >> (8 * (nibble & 7)));
    const uint32_t sign = byte < 0x80 ? 0 : 0xff;
    result |= ((nibble & 8) != 0 ? sign : byte) << (8 * i);
  }
  return result;
}

template <class T>
void define_logic(Opcodes& opcodes, const std::string& type) {
  define(opcodes, "and" + type, [](T a, T b) { return static_cast<T>(a & b); });
  define(opcodes, "or" + type, [](T a, T b) { return static_cast<T>(a | b); });
  define(opcodes, "xor" + type, [](T a, T b) { return static_cast<T>(a ^ b); });
}

template <class T>
void define_bits(Opcodes& opcodes, const std::string& type) {
  define_logic<T>(opcodes, type);
  define(opcodes, "not" + type, [](T a) { return static_cast<T>(~a); });
  define(opcodes, "shl" + type, [](T a, uint32_t by) { return static_cast<T>(by < 8 * sizeof(T) ? uint64_t{a} << by : 0); });
  define(opcodes, "clz" + type, [](T a) { return std::countl_zero(a); });
  define(opcodes, "popc" + type, [](T a) { return std::popcount(a); });
  define(opcodes, "bfi" + type, [](T field, T base, uint8_t first, uint8_t length) { return with_field(field, base, first, length); });
  define(opcodes, "setp.eq" + type, [](T a, T b) { return a == b; });
  define(opcodes, "setp.ne" + type, [](T a, T b) { return a != b; });
}

// A GPU has only one NaN as a result of float32 arithmetic. In float64 it keeps the payload of an operand, as a CPU does.
float on_device(float result) { return std::isnan(result) ? std::bit_cast<float>(0x7fffffff) : result; }
double on_device(double result) { return result; }

template <class T>
void define_float(Opcodes& opcodes, const std::string& type) {
  define_comparisons<T>(opcodes, type);
  define(opcodes, "setp.equ" + type, [](T a, T b) { return !(a < b || a > b); });
  define(opcodes, "setp.neu" + type, [](T a, T b) { return a != b; });
  define(opcodes, "setp.ltu" + type, [](T a, T b) { return !(a >= b); });
  define(opcodes, "setp.leu" + type, [](T a, T b) { return !(a > b); });
  define(opcodes, "setp.gtu" + type, [](T a, T b) { return !(a <= b); });
  define(opcodes, "setp.geu" + type, [](T a, T b) { return !(a < b); });
  define(opcodes, "setp.nan" + type, [](T a, T b) { return std::isunordered(a, b); });
  define(opcodes, "add.rn" + type, [](T a, T b) { return on_device(a + b); });
  define(opcodes, "sub.rn" + type, [](T a, T b) { return on_device(a - b); });
  define(opcodes, "mul.rn" + type, [](T a, T b) { return on_device(a * b); });
  define(opcodes, "div.rn" + type, [](T a, T b) { return on_device(a / b); });
  define(opcodes, "fma.rn" + type, [](T a, T b, T c) { return on_device(std::fma(a, b, c)); });
  define(opcodes, "rcp.rn" + type, [](T a) { return on_device(1 / a); });
  define(opcodes, "sqrt.rn" + type, [](T a) { return on_device(std::sqrt(a)); });
  define(opcodes, "abs" + type, [](T a) { return on_device(std::abs(a)); });
  define(opcodes, "copysign" + type, [](T sign, T size) { return std::copysign(size, sign); });
  // Unlike fmax(), the device counts -0 as less than +0.
  define(opcodes, "max" + type, [](T a, T b) { return a == b && std::signbit(a) ? b : a == b ? a : on_device(std::fmax(a, b)); });
}

template <class To, class From>
void define_cast(Opcodes& opcodes, const std::string& opcode) {
  define(opcodes, opcode, [](From a) { return static_cast<To>(a); });
}

void define_conversions(Opcodes& opcodes) {
  define_cast<int32_t, int8_t>(opcodes, "cvt.s32.s8");
  define_cast<uint16_t, uint32_t>(opcodes, "cvt.u16.u32");
  define_cast<uint32_t, uint16_t>(opcodes, "cvt.u32.u16");
  define_cast<uint32_t, uint64_t>(opcodes, "cvt.u32.u64");
  define_cast<uint64_t, uint32_t>(opcodes, "cvt.u64.u32");
  define_cast<float, int32_t>(opcodes, "cvt.rn.f32.s32");
  define_cast<float, uint16_t>(opcodes, "cvt.rn.f32.u16");
  define_cast<float, uint32_t>(opcodes, "cvt.rn.f32.u32");
  define_cast<double, float>(opcodes, "cvt.f64.f32");
  define_cast<uint64_t, uint64_t>(opcodes, "cvta.to.global.u64");
  define(opcodes, "cvt.rn.f32.f64", [](double a) { return on_device(static_cast<float>(a)); });
  define(opcodes, "cvt.rzi.s32.f32", [](float a) {
    using Limits = std::numeric_limits<int32_t>;
    return std::isnan(a) ? 0 : static_cast<int32_t>(std::clamp<double>(a, Limits::min(), Limits::max()));
  });
}

void unpack(const Instruction& instruction, DeviceThread& thread) {
  const auto both = thread.read<uint64_t>(instruction.operands[2]);
  thread.write(instruction.operands[0], static_cast<uint32_t>(both));
  thread.write(instruction.operands[1], static_cast<uint32_t>(both >> 32));
}

// It is atomic because only one thread runs at a time.
void exchange_word(const Instruction& instruction, DeviceThread& thread) {
  std::byte* const memory = thread.access(Space::kGlobal, thread.read<uint64_t>(instruction.operands[1]), sizeof(uint32_t));
  const auto given = thread.read<uint32_t>(instruction.operands[2]);
  uint32_t found = 0;
  std::memcpy(&found, memory, sizeof found);
  std::memcpy(memory, &given, sizeof given);
  thread.write(instruction.operands[0], found);
}

void branch(const Instruction& instruction, DeviceThread& thread) { thread.next = instruction.operands[0].constant; }
void wait_at_barrier(const Instruction&, DeviceThread& thread) { thread.state = DeviceThread::State::kAtBarrier; }
void end_thread(const Instruction&, DeviceThread& thread) { thread.state = DeviceThread::State::kEnded; }

Opcodes all_opcodes() {
  Opcodes opcodes{{"bra", {branch, 1}},     {"bra.uni", {branch, 1}},        {"bar.sync", {wait_at_barrier, 1}},
                  {"ret", {end_thread, 0}}, {"mov.b64.unpack", {unpack, 3}}, {"atom.global.exch.b32", {exchange_word, 3}}};
  for (const char* type : {".b8", ".u8"}) define_moves<uint8_t>(opcodes, type);
  for (const char* type : {".b16", ".u16"}) define_moves<uint16_t>(opcodes, type);
  for (const char* type : {".b32", ".u32", ".f32"}) define_moves<uint32_t>(opcodes, type);
  for (const char* type : {".b64", ".u64", ".f64"}) define_moves<uint64_t>(opcodes, type);
  define_integer<int16_t>(opcodes, ".s16");
  define_integer<int32_t>(opcodes, ".s32");
  define_integer<int64_t>(opcodes, ".s64");
  define_integer<uint16_t>(opcodes, ".u16");
  define_integer<uint32_t>(opcodes, ".u32");
  define_integer<uint64_t>(opcodes, ".u64");
  define_bits<uint16_t>(opcodes, ".b16");
  define_bits<uint32_t>(opcodes, ".b32");
  define_bits<uint64_t>(opcodes, ".b64");
  define_logic<bool>(opcodes, ".pred");
  define_float<float>(opcodes, ".f32");
  define_float<double>(opcodes, ".f64");
  define_conversions(opcodes);
  define(opcodes, "mov.pred", [](bool a) { return a; });
  define(opcodes, "not.pred", [](bool a) { return !a; });
  define(opcodes, "mov.b64.pack", [](uint32_t low, uint32_t high) { return uint64_t{high} << 32 | low; });
  define(opcodes, "prmt.b32", [](uint32_t a, uint32_t b, uint32_t selector) { return permuted(a, b, selector); });
  define(opcodes, "bfe.u32",
         [](uint32_t a, uint8_t first, uint8_t length) { return first < 32 ? with_field(a >> first, 0U, 0, length) : 0U; });
  return opcodes;
}

}  // namespace

Meaning meaning_of(const std::string& opcode) {
  static const Opcodes opcodes = all_opcodes();
  const auto found = opcodes.find(opcode);
  if (found == opcodes.end()) throw PtxError("the instruction " + opcode + " is unknown; see tests/cpp/ptx/instructions.h");
  return found->second;
}

}  // namespace diloco::test::ptx
