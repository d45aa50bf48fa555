// The tape as C++ reads it: a syncer that appends to it, and the replay, down to the merges. fuzz_tape.py has the Python side.
#include <cstring>
#include <sstream>

#include "diloco/base/errors.h"
#include "diloco/replay/captured.h"
#include "diloco/replay/replay.h"
#include "diloco/syncer/event_log.h"
#include "fuzz.h"

using namespace diloco;

// In place of the folder, whose files are named by checksums that no fuzzer guesses: "3c018" is 0x018 bytes of 0x3c.
Captured diloco::read_captured(const std::string&, std::uint64_t name) {
  if (name > 0xfffff) return {nullptr, "is not there"};
  const BufferPtr bytes = Buffer::make(name & 0xfff);
  std::memset(bytes->data(), static_cast<int>(name >> 12), bytes->size());
  return {bytes, ""};
}

extern "C" int LLVMFuzzerTestOneInput(const std::uint8_t* data, std::size_t size) {
  const std::string text = fuzz::text_of(data, size);
  Replay replay("", 1);
  try {
    const fuzz::MemoryFile file(text);
    highest_epoch(file.path());
    expect_log_of_run(file.path(), "run");
    std::istringstream lines(text);
    for (std::string line; std::getline(lines, line);) replay.take(line, /*cosines=*/true);
  } catch (const ConfigError&) {
    return 0;
  }
  replay.weights();
  return 0;
}
