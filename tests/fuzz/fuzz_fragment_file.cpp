// A stored fragment whose size and checksum are what the manifest says: the input as a whole file, and with its first line
// made the header. What is accepted must have the size of the plan, and no more bytes than the file.
#include <algorithm>

#include "diloco/base/checksum.h"
#include "diloco/base/errors.h"
#include "diloco/storage/fragment_file.h"
#include "fuzz.h"

using namespace diloco;
using fuzz::require;

namespace {

constexpr std::int64_t kNumel = 4;

void read(const std::string& content) {
  RunModel model;
  model.layout.tensors.push_back({"w", {kNumel}, Dtype::kF32, {}});
  model.plan.fragments.push_back({{0}, kNumel, 0});
  const fuzz::MemoryFile file(content);
  const StoredFile stored{{1, 1}, file.name(), content.size(), checksum(fuzz::bytes_of(content))};
  SavedFragment saved;
  try {
    saved = read_fragment(file.kFolder, stored, model, 0);
  } catch (const StorageError&) {
    return;
  }
  const std::size_t theta = saved.state->theta->size(), outer = saved.state->outer_state ? saved.state->outer_state->size() : 0;
  require(theta == kNumel * sizeof(float), "the weights have the size of the plan");
  require(theta + outer + std::span(saved.merged).size_bytes() < content.size(), "no more is made than the file has");
}

}  // namespace

extern "C" int LLVMFuzzerTestOneInput(const std::uint8_t* data, std::size_t size) {
  const std::string text = fuzz::text_of(data, size);
  read(text);
  const std::uint64_t header = std::min(text.find('\n'), size) + 1;
  read(std::string(reinterpret_cast<const char*>(&header), sizeof header) + text);
  return 0;
}
