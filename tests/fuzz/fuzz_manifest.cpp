// A manifest: the input as a whole file, and inside an envelope with the right checksum. What is accepted must be safe for a
// syncer to go on from, and survive encoding.
#include <fmt/core.h>

#include "diloco/base/checksum.h"
#include "diloco/base/errors.h"
#include "diloco/storage/manifest.h"
#include "fuzz.h"

using namespace diloco;
using fuzz::require;

namespace {

void read(const std::string& text) {
  Manifest manifest;
  try {
    manifest = decode_manifest(text);
  } catch (const StorageError&) {
    return;
  } catch (const ConfigError&) {
    return;
  }
  const std::string once = encode_manifest(manifest);
  require(encode_manifest(decode_manifest(once)) == once, "what was decoded survives encoding");
  if (!manifest.model) return;
  const RunModel& model = *manifest.model;
  require(manifest.fragments.size() == model.plan.size(), "every fragment has its list of files");
  for (const auto& extent : model.extents) {
    require(extent.tensors <= model.layout.tensors.size() && extent.fragments <= model.plan.size(), "extents are in the model");
  }
}

}  // namespace

extern "C" int LLVMFuzzerTestOneInput(const std::uint8_t* data, std::size_t size) {
  const std::string text = fuzz::text_of(data, size);
  read(text);
  read(fmt::format("{{\"format\":1,\"checksum\":\"{:016x}\",\"manifest\":{}}}\n", checksum(fuzz::bytes_of(text)), text));
  return 0;
}
