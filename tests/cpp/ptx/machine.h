// The state on which PTX runs: a decoded kernel, and a thread with its registers and its four spaces of memory.
#pragma once

#include <bit>
#include <cstddef>
#include <cstdint>
#include <span>
#include <stdexcept>
#include <string>
#include <type_traits>
#include <vector>

namespace diloco::test::ptx {

// The PTX has something that the interpreter does not know, or it has broken a rule of the device.
class PtxError : public std::runtime_error {
 public:
  using std::runtime_error::runtime_error;
};

enum class Space : std::uint8_t { kGlobal, kParam, kShared, kLocal };

// The registers that every kernel has. Those that it declares follow them.
enum FixedRegister : std::uint32_t { kZeroRegister, kThreadRegister, kBlockRegister, kFixedRegisters };

// The value of an operand is that of a register plus a constant. This covers registers, literals, variables and addresses.
struct Operand {
  std::uint32_t reg = kZeroRegister;
  std::uint64_t constant = 0;
};

struct Instruction;
struct DeviceThread;
using Execute = void (*)(const Instruction&, DeviceThread&);

struct Instruction {
  Execute execute = nullptr;
  // It is skipped if the predicate in the register `guard` equals `skipped_if`. The defaults never skip.
  std::uint32_t guard = kZeroRegister;
  bool skipped_if = true;
  std::vector<Operand> operands;  // They are in the order of the text, and each element of a vector is one.
  int line = 0;
};

// The one variable that a kernel may have in a space. Its address is its declared alignment, so that it has no better one by luck.
struct Variable {
  std::uint64_t address = 0;
  std::uint64_t bytes = 0;
};

struct Kernel {
  std::vector<Instruction> code;
  std::uint32_t registers = kFixedRegisters;
  std::uint32_t max_threads = 1024;
  Variable param, shared, local;
};

struct Window {
  std::uint64_t address = 0;
  std::span<std::byte> memory;
};

struct DeviceThread {
  enum class State : std::uint8_t { kRunning, kAtBarrier, kEnded };

  std::uint64_t* registers = nullptr;
  Window param, shared, local;
  std::size_t next = 0;  // The index of its next instruction.
  State state = State::kRunning;

  template <class T>
  T read(const Operand& operand) const {
    const std::uint64_t bits = registers[operand.reg] + operand.constant;
    if constexpr (std::is_same_v<T, float>) {
      return std::bit_cast<float>(static_cast<std::uint32_t>(bits));
    } else if constexpr (std::is_same_v<T, double>) {
      return std::bit_cast<double>(bits);
    } else {
      return static_cast<T>(bits);
    }
  }

  // An integer is extended by its own sign, as a load or a conversion into a wider register does it.
  template <class T>
  void write(const Operand& operand, T value) {
    if constexpr (std::is_same_v<T, float>) {
      registers[operand.reg] = std::bit_cast<std::uint32_t>(value);
    } else if constexpr (std::is_same_v<T, double>) {
      registers[operand.reg] = std::bit_cast<std::uint64_t>(value);
    } else {
      registers[operand.reg] = static_cast<std::uint64_t>(value);
    }
  }

  // Returns the memory of an access. Throws PtxError unless the address is a multiple of `bytes` and all bytes lie within the space's
  // variable. Global memory is the host's own, and its bounds are those of the allocations on the heap.
  std::byte* access(Space space, std::uint64_t address, std::size_t bytes) const;
};

enum class Schedule : std::uint8_t { kAscending, kDescending };

// Runs the blocks one after another. Within a block, each thread runs up to its next barrier before the following one gets its turn.
// `argument` has the bytes of the kernel's parameter. Shared and local memory begin as NaNs. Throws PtxError, with the line of the PTX, at
// a bad access or if the threads of a block do not all come to the same barrier.
void run_grid(const Kernel& kernel, std::uint32_t blocks, std::uint32_t threads, const void* argument, Schedule schedule);

}  // namespace diloco::test::ptx
