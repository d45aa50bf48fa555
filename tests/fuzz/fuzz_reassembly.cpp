// Any sequence of BEGIN and CHUNK on up to four lanes, until the first violation. No byte may arrive twice, and a transfer that
// is complete must hold every byte in its place.
#include <fuzzer/FuzzedDataProvider.h>

#include "diloco/core/reassembly.h"
#include "fuzz.h"

using namespace diloco;
using fuzz::require;

namespace {

constexpr std::uint64_t kFragmentBytes[] = {0, 1, 8, 21};

std::byte byte_at(std::uint64_t transfer, std::uint64_t offset) { return static_cast<std::byte>(31 * transfer + offset); }

// Mostly the value that a correct sender would give; otherwise a small one, or one just below 2^64.
std::uint64_t mostly(std::uint64_t right, FuzzedDataProvider& input) {
  return input.ConsumeIntegral<std::uint8_t>() < 224 ? right : static_cast<std::uint64_t>(input.ConsumeIntegral<std::int8_t>());
}

}  // namespace

extern "C" int LLVMFuzzerTestOneInput(const std::uint8_t* data, std::size_t size) {
  FuzzedDataProvider input(data, size);
  const auto lanes = input.ConsumeIntegralInRange<std::uint16_t>(1, 4);
  const auto chunk_bytes = input.ConsumeIntegralInRange<std::uint64_t>(1, 8);
  BufferPool pool;
  Reassembly reassembly;
  reassembly.reset(lanes, chunk_bytes);
  std::vector<Header> next(lanes);                     // by lane: the chunk that would be right
  std::map<std::uint64_t, std::vector<bool>> arrived;  // by open transfer and byte

  while (input.remaining_bytes() > 0) {
    const auto lane = input.ConsumeIntegralInRange<std::uint16_t>(0, lanes - 1);
    Header& header = next[lane];
    const bool begins = mostly(header.offset >= header.total, input) != 0;
    header.lane = lane;
    header.transfer = mostly(header.transfer + begins, input);
    header.fragment = mostly(header.transfer, input) % std::size(kFragmentBytes);
    header.total = mostly(kFragmentBytes[header.fragment], input);
    header.offset = mostly(begins ? lane * chunk_bytes : header.offset, input);
    header.codec = static_cast<std::uint8_t>(mostly(0, input));

    Reassembly::Outcome outcome;
    if (!begins) {
      std::vector<std::byte> payload(mostly(std::min(chunk_bytes, header.total - header.offset), input) % 32);
      for (std::size_t i = 0; i < payload.size(); ++i) payload[i] = byte_at(header.transfer, header.offset + i);
      outcome = reassembly.chunk(header, payload);
      header.offset += lanes * payload.size();
    } else if (reassembly.begun(header)) {
      outcome = reassembly.follow(header);
    } else {
      Begin begin;
      begin.fragment = header.fragment;
      auto& seen = arrived[header.transfer] = std::vector<bool>(kFragmentBytes[header.fragment]);
      outcome = reassembly.begin(header, begin, seen.size(), input.ConsumeBool(), pool, [&seen](std::uint64_t at, Bytes bytes) {
        for (std::size_t i = 0; i < bytes.size(); ++i) {
          require(!seen.at(at + i), "no byte arrives twice");
          seen[at + i] = true;
        }
      });
    }
    if (!outcome.error.empty()) break;
    if (!outcome.complete) continue;
    const std::vector<bool> seen = arrived.extract(header.transfer).mapped();
    for (std::size_t i = 0; i < seen.size(); ++i) {
      require(seen[i], "every byte has arrived");
      require(!outcome.bytes || outcome.bytes->bytes()[i] == byte_at(header.transfer, i), "every byte is in its place");
    }
    require(!arrived.empty() || reassembly.bytes_held() == 0, "nothing is held without an open transfer");
  }
  return 0;
}
