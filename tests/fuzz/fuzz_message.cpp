// The body of any message, those of the handshake included: the first byte chooses the decoder. What decodes must encode to
// something that decodes to the same again.
#include "fuzz.h"
#include "wire/wire_samples.h"

using namespace diloco::fuzz;
using diloco::wire_test::kinds;

extern "C" int LLVMFuzzerTestOneInput(const std::uint8_t* data, std::size_t size) {
  if (size == 0 || data[0] >= kinds().size()) return 0;
  const auto& kind = kinds()[data[0]];
  const auto body = std::as_bytes(std::span(data + 1, size - 1));
  if (std::string why; !kind.decodes(body, &why)) {
    require(!why.empty(), "a refusal has a reason");
    return 0;
  }
  const std::string once = kind.again(body);
  require(kind.again(bytes_of(once)) == once, "what was decoded survives encoding");
  return 0;
}

extern "C" std::size_t LLVMFuzzerMutate(std::uint8_t* data, std::size_t size, std::size_t most);

// Now and then a valid message, so that a new kind or key is fuzzed before the corpus has it.
extern "C" std::size_t LLVMFuzzerCustomMutator(std::uint8_t* data, std::size_t size, std::size_t most, unsigned seed) {
  if (seed % 64 != 0) return LLVMFuzzerMutate(data, size, most);
  diloco::wire_test::Random random(seed);
  const std::size_t kind = random() % kinds().size();
  const std::string input = static_cast<char>(kind) + kinds()[kind].sample(random);
  return input.copy(reinterpret_cast<char*>(data), most);
}
