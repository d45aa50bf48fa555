// A frame as a transport receives it: one byte of choices, the header, the payload. The choices say which of length and
// checksums are made right first. What is accepted must be whole, within its limit, and encode to the same bytes.
#include <algorithm>
#include <cstring>
#include <vector>

#include "diloco/codec/exponents.h"
#include "diloco/transport/frame_check.h"
#include "diloco/wire/objects.h"
#include "fuzz.h"

using namespace diloco;
using fuzz::require;

extern "C" int LLVMFuzzerTestOneInput(const std::uint8_t* data, std::size_t size) {
  if (size == 0) return 0;
  const auto bytes = std::as_bytes(std::span(data + 1, size - 1));
  std::vector<std::byte> head(bytes.begin(), bytes.begin() + std::min(bytes.size(), kHeaderBytes));
  const auto payload = bytes.subspan(head.size());
  if (head.size() == kHeaderBytes) {
    const auto put = [&](std::size_t at, std::uint64_t value) { std::memcpy(&head[at], &value, sizeof value); };
    if (data[0] & 1) put(header_at::kPayloadBytes, payload.size());
    if (data[0] & 2) put(header_at::kChecksum, payload_checksum(payload));
    if (data[0] & 4) put(header_at::kHeaderChecksum, payload_checksum({head.data(), header_at::kHeaderChecksum}));
  }
  for (const std::size_t width : {2, 4}) {  // The same bytes as a piece of a download, packed and plain.
    static_cast<void>(unpack_exponents(bytes, width, data[0]));
    const auto plain = bytes.first(bytes.size() / width * width);
    if (const BufferPtr packed = pack_exponents(plain, width)) {
      require(std::ranges::equal(unpack_exponents(packed->bytes(), width, plain.size() / width)->bytes(), plain), "packing loses nothing");
    }
  }
  TransportLimits limits;
  limits.chunk_bytes = 64;
  std::string why;
  const auto header = open_frame(head, payload, limits, &why);
  require(header || !why.empty(), "a refusal has a reason");
  if (!header) return 0;
  require(payload.size() <= max_payload_bytes(header->type, limits.chunk_bytes), "the payload is within its limit");
  if (header->protocol != kProtocolVersion) return 0;
  require(header->payload_bytes == payload.size() && header->checksum == payload_checksum(payload), "the payload is whole");
  require(std::ranges::equal(encode_header(*header), head), "the header encodes to the same bytes");
  if (const auto request = decode_object_request(*header, payload, &why)) {
    const OutFrame again = request_frame(*request);
    require(decode_object_request(again.header, again.payload(), &why) == request, "an OBJECT_REQUEST survives encoding");
    require(request->offset + request->count >= request->offset, "its range does not wrap");
    for (std::string_view name = request->name; !name.empty();) pop_number(name);
  }
  return 0;
}
