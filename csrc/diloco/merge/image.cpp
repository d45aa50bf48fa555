#include <algorithm>
#include <cstring>

#include "diloco/base/errors.h"
#include "diloco/codec/codec.h"
#include "diloco/codec/entropy.h"
#include "diloco/merge/merge.h"

namespace diloco {

void add_checksums(Image* image, const Parallel& parallel) {
  const std::uint64_t chunk = image->chunk_bytes;
  if (chunk == 0) throw ConfigError("chunk_bytes: expected at least 1, got 0");
  const std::span<const std::byte> all = image->bytes->bytes();
  image->checksums.resize((all.size() + chunk - 1) / chunk);
  parallel(image->checksums.size(), [&](std::size_t i) {
    const std::uint64_t begin = i * chunk;
    image->checksums[i] = checksum(all.subspan(begin, std::min<std::uint64_t>(chunk, all.size() - begin)));
  });
}

void add_packed_chunks(Image* image, const Parallel& parallel) {
  const std::span<const std::byte> all = image->bytes->bytes();
  image->packed.resize((all.size() + image->chunk_bytes - 1) / image->chunk_bytes);
  parallel(image->packed.size(), [&](std::size_t i) {
    const std::uint64_t begin = i * image->chunk_bytes;
    image->packed[i] = pack_chunk(all.subspan(begin, std::min<std::uint64_t>(image->chunk_bytes, all.size() - begin)));
  });
}

std::shared_ptr<const FragmentState> rounded_to_image(const FragmentState& state, const PayloadLayout& layout, const ConstBufferPtr& image) {
  if (image == state.theta || layout.numel == 0) return nullptr;
  auto rounded = std::make_shared<FragmentState>(state);
  if (is_dense(layout)) {
    rounded->theta = std::const_pointer_cast<Buffer>(image);  // a state is never written again
  } else {
    rounded->theta = Buffer::make(state.theta->size());
    decode_payload(layout, image->data(), rounded->theta->f32());
  }
  return std::memcmp(rounded->theta->data(), state.theta->data(), state.theta->size()) == 0 ? nullptr : rounded;
}

}  // namespace diloco
