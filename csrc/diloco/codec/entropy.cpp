#include "diloco/codec/entropy.h"

#define ZSTD_STATIC_LINKING_ONLY  // for the name of ZSTD_c_literalCompressionMode, which the shared library knows too
#include <zstd.h>

#include <algorithm>
#include <memory>
#include <new>
#include <vector>

namespace diloco {
namespace {

using Packer = std::unique_ptr<ZSTD_CCtx, decltype(&ZSTD_freeCCtx)>;
using Unpacker = std::unique_ptr<ZSTD_DCtx, decltype(&ZSTD_freeDCtx)>;

// Codes repeat only by chance, and a chance match costs more bits and time than Huffman's code of the same bytes. So zstd looks for
// matches at few places, which is enough to find rows of zeros.
Packer make_packer() {
  constexpr int kBytesBetweenLooks = 256, kHuffman = 1;
  Packer packer(ZSTD_createCCtx(), ZSTD_freeCCtx);
  ZSTD_CCtx_setParameter(packer.get(), ZSTD_c_strategy, ZSTD_fast);
  ZSTD_CCtx_setParameter(packer.get(), ZSTD_c_minMatch, ZSTD_MINMATCH_MAX);
  ZSTD_CCtx_setParameter(packer.get(), ZSTD_c_hashLog, ZSTD_HASHLOG_MIN);
  ZSTD_CCtx_setParameter(packer.get(), ZSTD_c_targetLength, kBytesBetweenLooks);
  ZSTD_CCtx_setParameter(packer.get(), ZSTD_c_literalCompressionMode, kHuffman);
  return packer;
}

}  // namespace

BufferPtr pack_chunk(std::span<const std::byte> plain) {
  thread_local const Packer packer = make_packer();
  thread_local std::vector<std::byte> room;
  room.resize(std::max(room.size(), ZSTD_compressBound(plain.size())));
  const std::size_t bytes = ZSTD_compress2(packer.get(), room.data(), room.size(), plain.data(), plain.size());
  if (ZSTD_isError(bytes) != 0 || bytes >= plain.size()) return nullptr;
  BufferPtr packed = Buffer::make(bytes);
  std::copy_n(room.data(), bytes, packed->data());
  return packed;
}

std::string pack_text(std::string_view text) {
  constexpr int kLevel = 6;
  std::string packed(ZSTD_compressBound(text.size()), '\0');
  const std::size_t bytes = ZSTD_compress(packed.data(), packed.size(), text.data(), text.size(), kLevel);
  if (ZSTD_isError(bytes) != 0) throw std::bad_alloc();  // With that much room, nothing else can fail.
  packed.resize(bytes);
  return packed;
}

bool unpack_chunk(std::span<const std::byte> packed, std::span<std::byte> plain) {
  thread_local const Unpacker unpacker(ZSTD_createDCtx(), ZSTD_freeDCtx);
  return ZSTD_decompressDCtx(unpacker.get(), plain.data(), plain.size(), packed.data(), packed.size()) == plain.size();
}

}  // namespace diloco
