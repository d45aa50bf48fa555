#include "ptx/machine.h"

#include <fmt/format.h>

#include <algorithm>
#include <cstring>

// The program is linked with AddressSanitizer, whose allocator knows where each allocation ends. Nothing is instrumented.
// NOLINTNEXTLINE(bugprone-reserved-identifier, readability-identifier-naming)
extern "C" void* __asan_region_is_poisoned(void* begin, std::size_t bytes);

namespace diloco::test::ptx {
namespace {

constexpr std::byte kNanByte{0xff};
constexpr std::uint64_t kUnmappedBytes = 1 << 16;  // A null pointer with an offset points below this.

[[noreturn]] void refuse_access(const char* what, Space space, std::uint64_t address, std::size_t bytes) {
  constexpr const char* kNames[] = {"global", "parameter", "shared", "local"};
  throw PtxError(fmt::format("an access to {} bytes of {} memory at {:#x} is {}", bytes, kNames[static_cast<int>(space)], address, what));
}

void run_to_barrier(const Kernel& kernel, DeviceThread& thread) {
  thread.state = DeviceThread::State::kRunning;
  try {
    while (thread.state == DeviceThread::State::kRunning) {
      const Instruction& instruction = kernel.code[thread.next++];
      if ((thread.registers[instruction.guard] != 0) != instruction.skipped_if) instruction.execute(instruction, thread);
    }
  } catch (const PtxError& error) {
    throw PtxError(fmt::format("line {}, block {}, thread {}: {}", kernel.code[thread.next - 1].line, thread.registers[kBlockRegister],
                               thread.registers[kThreadRegister], error.what()));
  }
}

void expect_same_barrier(const Kernel& kernel, const DeviceThread& first, const DeviceThread& other) {
  if (first.state == other.state && (first.state == DeviceThread::State::kEnded || first.next == other.next)) return;
  throw PtxError(fmt::format("the threads of block {} do not come to the same barrier: thread {} is in line {}, and thread {} in line {}",
                             first.registers[kBlockRegister], first.registers[kThreadRegister], kernel.code[first.next - 1].line,
                             other.registers[kThreadRegister], kernel.code[other.next - 1].line));
}

void run_block(const Kernel& kernel, std::span<DeviceThread> threads) {
  do {
    for (DeviceThread& thread : threads) {
      run_to_barrier(kernel, thread);
      expect_same_barrier(kernel, threads.front(), thread);
    }
  } while (threads.front().state != DeviceThread::State::kEnded);
}

}  // namespace

std::byte* DeviceThread::access(Space space, std::uint64_t address, std::size_t bytes) const {
  if (address % bytes != 0) refuse_access("misaligned", space, address, bytes);
  if (space == Space::kGlobal) {
    auto* const memory = std::bit_cast<std::byte*>(address);
    if (address < kUnmappedBytes || __asan_region_is_poisoned(memory, bytes)) refuse_access("out of bounds", space, address, bytes);
    return memory;
  }
  const Window& window = space == Space::kParam ? param : space == Space::kShared ? shared : local;
  // Addresses of shared memory have 32 bits. An address below the variable wraps around to a large offset.
  const std::uint64_t offset = (space == Space::kShared ? static_cast<std::uint32_t>(address) : address) - window.address;
  if (offset > window.memory.size() || bytes > window.memory.size() - offset) refuse_access("out of bounds", space, address, bytes);
  return window.memory.data() + offset;
}

void run_grid(const Kernel& kernel, std::uint32_t blocks, std::uint32_t threads, const void* argument, Schedule schedule) {
  if (blocks == 0 || threads == 0 || threads > kernel.max_threads) {
    throw PtxError(fmt::format("expected blocks of 1 to {} threads, got {} blocks of {}", kernel.max_threads, blocks, threads));
  }
  const auto in_turn = [schedule](std::uint32_t i, std::uint32_t count) { return schedule == Schedule::kAscending ? i : count - 1 - i; };
  // The registers of a block take megabytes, so all launches share them. As on a device, they begin with whatever was left in them.
  thread_local std::vector<std::uint64_t> registers;
  registers.resize(std::max(registers.size(), std::size_t{threads} * kernel.registers));
  std::vector<std::byte> param(kernel.param.bytes), shared(kernel.shared.bytes), local(threads * kernel.local.bytes);
  std::memcpy(param.data(), argument, param.size());
  std::vector<DeviceThread> block(threads);

  for (std::uint32_t b = 0; b < blocks; ++b) {
    std::ranges::fill(shared, kNanByte);
    std::ranges::fill(local, kNanByte);
    for (std::uint32_t t = 0; t < threads; ++t) {
      block[t] = {.registers = &registers[std::size_t{t} * kernel.registers],
                  .param = {kernel.param.address, param},
                  .shared = {kernel.shared.address, shared},
                  .local = {kernel.local.address, std::span(local).subspan(t * kernel.local.bytes, kernel.local.bytes)}};
      block[t].registers[kZeroRegister] = 0;
      block[t].registers[kThreadRegister] = in_turn(t, threads);
      block[t].registers[kBlockRegister] = in_turn(b, blocks);
    }
    run_block(kernel, block);
  }
}

}  // namespace diloco::test::ptx
