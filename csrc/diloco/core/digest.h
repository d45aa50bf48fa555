// Eight bytes that stand for the image of a version. They travel with it and learners repeat them, so equal versions can be
// compared without anybody hashing a model to say HELLO.
#pragma once

#include <cstdint>
#include <vector>

#include "diloco/base/checksum.h"
#include "diloco/merge/merge.h"
#include "diloco/wire/messages.h"

namespace diloco {

// The low 16 bits stand for the image's chunks and element types: a syncer may come back with another downlink_dtype or chunk_bytes.
constexpr Digest kDigestForm = 0xffff;

// 0 of an image without checksums.
inline Digest digest_of(const Image& image, const PayloadLayout& layout) {
  if (image.checksums.empty()) return 0;
  std::vector<std::uint64_t> form{image.chunk_bytes};
  for (const Segment& segment : layout.segments) form.push_back(static_cast<std::uint64_t>(segment.codec));
  return (checksum(std::as_bytes(std::span(image.checksums))) & ~kDigestForm) |
         (checksum(std::as_bytes(std::span(form))) & kDigestForm);
}

// The sum of these over a model is Hello::own_weights.
inline Digest digest_of_tensor(const std::string& name, std::span<const float> values) {
  Checksum sum;
  sum.update(std::as_bytes(std::span(name)));
  if (!values.empty()) sum.update(std::as_bytes(values));
  return sum.digest();
}

// Both are known, were taken in the same way, and differ.
inline bool contradict(Digest a, Digest b) { return a != 0 && b != 0 && a != b && ((a ^ b) & kDigestForm) == 0; }

}  // namespace diloco
