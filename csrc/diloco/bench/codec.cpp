#include <algorithm>
#include <memory>
#include <random>

#include "diloco/base/types.h"
#include "diloco/bench/workload.h"
#include "diloco/codec/codec.h"
#include "diloco/codec/entropy.h"

namespace diloco::bench {
namespace {


constexpr std::uint64_t kRun = 64 * kernels::kBlock;  // elements a thread does at a time

struct CodecArrays {
  BufferPtr anchor, local, residual, payload, decoded;
  std::vector<BufferPtr> packed;  // by run
};

}  // namespace

std::vector<Workload> codec_workloads(std::uint64_t elements, const Parallel& parallel) {
  const std::uint64_t n = elements, parts = (n + kRun - 1) / kRun;
  const auto arrays = std::make_shared<CodecArrays>();
  for (BufferPtr* array : {&arrays->anchor, &arrays->local, &arrays->residual, &arrays->payload, &arrays->decoded}) {
    *array = Buffer::make(n * sizeof(float));
    std::fill_n((*array)->f32(), n, 0.0f);
  }
  std::minstd_rand random(1);
  const auto draw = [&random](float size) { return static_cast<float>(static_cast<int>(random() % 2001) - 1000) * size; };
  for (std::uint64_t i = 0; i < n; ++i) {
    arrays->anchor->f32()[i] = draw(1e-4f);
    arrays->local->f32()[i] = arrays->anchor->f32()[i] + (draw(1e-6f) + draw(1e-6f) + draw(1e-6f));  // nearly normal
  }
  const auto each_part = [parallel, parts, n](const auto& body) {
    return [parallel, parts, n, body] { parallel(parts, [&](std::size_t i) { body(i * kRun, std::min(kRun, n - i * kRun)); }); };
  };
  std::vector<Workload> out;
  for (std::size_t i = 1; i < codec_names().size(); ++i) {
    const auto codec = static_cast<Codec>(i);
    const std::uint64_t payload = codec_bytes(codec, n);
    out.push_back({"encode " + codec_names()[i], 16 * n + payload, each_part([arrays, codec](std::uint64_t at, std::uint64_t count) {
                     float* const residual = arrays->residual->f32() + at;
                     const kernels::Values values{arrays->anchor->f32() + at, arrays->local->f32() + at, residual, residual};
                     encode(codec, values, at, count, 0, arrays->payload->data() + codec_bytes(codec, at));
                   })});
    out.push_back({"decode " + codec_names()[i], 4 * n + payload, each_part([arrays, codec](std::uint64_t at, std::uint64_t count) {
                     decode(codec, arrays->payload->data() + codec_bytes(codec, at), count, arrays->decoded->f32() + at);
                   })});
  }
  arrays->packed.resize(parts);
  const auto chunk = [arrays](std::uint64_t at, std::uint64_t count) {
    return std::span(arrays->payload->data() + codec_bytes(Codec::kInt4, at), codec_bytes(Codec::kInt4, count));
  };
  const auto pack = each_part([arrays, chunk](std::uint64_t at, std::uint64_t count) {
    float* const residual = arrays->residual->f32() + at;
    kernels::Values values{arrays->anchor->f32() + at, arrays->local->f32() + at, residual, residual};
    values.coarseness = coarseness_for_bits(2.0);
    encode(Codec::kInt4, values, at, count, 0, chunk(at, count).data());
    arrays->packed[at / kRun] = pack_chunk(chunk(at, count));
  });
  pack();
  std::uint64_t packed = 0;
  for (const BufferPtr& one : arrays->packed) packed += one ? one->size() : codec_bytes(Codec::kInt4, n % kRun);  // a rest of few bytes
  out.push_back({"encode packed", 16 * n + packed, pack});
  out.push_back({"decode packed", 4 * n + packed, each_part([arrays, chunk](std::uint64_t at, std::uint64_t count) {
                   if (const BufferPtr& one = arrays->packed[at / kRun]) unpack_chunk(one->bytes(), chunk(at, count));
                   decode(Codec::kInt4, chunk(at, count).data(), count, arrays->decoded->f32() + at);
                 })});
  return out;
}

}  // namespace diloco::bench
