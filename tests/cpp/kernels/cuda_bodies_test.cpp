// The bodies of the CUDA kernels against the CPU kernels, bit for bit: sizes around a block and a piece, addresses that allow
// fast loads and others, one tensor and more than one launch holds. Merges: tests/cpp/merge/cuda_merge_test.cpp.
#include <gtest/gtest.h>

#include <cmath>
#include <limits>

#include "diloco/kernels/cuda/passes.h"
#include "kernels/arrays.h"
#include "kernels/tested_launcher.h"

namespace diloco {
namespace {

using kernels::cuda::Adopt;
using kernels::cuda::AdoptRow;
using kernels::cuda::DiffRow;
using kernels::cuda::ConvertRow;
using test::Bytes;
using test::comparable;
using test::Floats;
using test::Order;

using CudaBodies = test::WithTestedLauncher;
INSTANTIATE_TEST_SUITE_P(Threads, CudaBodies, test::kBothOrders, test::order_name);

const std::vector<std::uint64_t> kSizes = {0, 1, 7, 8, 9, 15, 16, 17, 2047, 2048, 2049, 4095, 4096, 4097, 8192, 10001};

// Denormals, the largest values, infinities, NaN and both zeros among ordinary ones.
Floats awkward_floats(std::uint64_t n, std::uint64_t seed) {
  Floats values = test::random_floats(n, seed);
  constexpr float kInf = std::numeric_limits<float>::infinity(), kMax = std::numeric_limits<float>::max();
  const float special[] = {0.0f, -0.0f, kInf, -kInf, std::nanf(""), kMax, -kMax, std::numeric_limits<float>::denorm_min(), 1e-40f, 3.4e38f};
  for (std::uint64_t i = 0; i < n; i += 5) values[i] = special[(i / 5 + seed) % 10];
  return values;
}

// Bytes that begin `shift` behind a multiple of 16, and end with their allocation.
class At {
 public:
  At(std::span<const std::byte> bytes, std::uint64_t shift) : storage_(shift + bytes.size()), begin_(shift), size_(bytes.size()) {
    static_assert(__STDCPP_DEFAULT_NEW_ALIGNMENT__ % 16 == 0);
    if (!bytes.empty()) std::memcpy(data(), bytes.data(), bytes.size());
  }
  std::byte* data() { return storage_.data() + begin_; }
  float* f32() { return reinterpret_cast<float*>(data()); }
  Bytes bytes() { return {data(), data() + size_}; }

 private:
  Bytes storage_;
  std::uint64_t begin_ = 0, size_;
};

Bytes payload_of(const Floats& values, bool bf16) { return bf16 ? test::bf16_bytes_of(values) : test::bytes_of(values); }
Floats rounded(const Floats& values, bool bf16) {
  if (!bf16) return values;
  Floats out(values.size());
  kernels::bf16_to_f32(test::bf16_bytes_of(values).data(), values.size(), out.data());
  return out;
}

TEST_P(CudaBodies, DiffHasTheBitsOfTheCpuKernel) {
  for (const std::uint64_t n : kSizes) {
    for (const std::uint64_t shift : {0, 4}) {
      for (const int kinds : {0, 1, 2, 3}) {
        const bool local_bf16 = kinds & 1, out_bf16 = kinds & 2;
        const Floats anchor = awkward_floats(n, 1), local = awkward_floats(n, 2);
        At a(test::bytes_of(anchor), shift), l(payload_of(local, local_bf16), shift), out(Bytes(n * (out_bf16 ? 2 : 4)), shift);
        Bytes expected(n * (out_bf16 ? 2 : 4));
        const Floats as_read = rounded(local, local_bf16);
        (out_bf16 ? kernels::fragment_diff_bf16 : kernels::fragment_diff_f32)(anchor.data(), as_read.data(), n, expected.data());
        const DiffRow row{n, a.f32(), {l.data(), local_bf16}, {out.data(), out_bf16}};
        kernels::cuda::fragment_diff(launcher_, {&row, 1});
        EXPECT_EQ(comparable(out.bytes(), out_bf16), comparable(expected, out_bf16)) << n << " " << shift << " " << kinds;
      }
    }
  }
}

TEST_P(CudaBodies, AdoptHasTheBitsOfTheCpuKernels) {
  for (const std::uint64_t n : kSizes) {
    for (const std::uint64_t shift : {0, 4}) {
      for (const int kinds : {0, 1, 2}) {
        const bool local_bf16 = kinds & 1, next_bf16 = kinds & 2;
        for (const int formula : {0, 1, 2, 3}) {  // 3: rebase without anything merged
          const Floats anchor = awkward_floats(n, 3), local = awkward_floats(n, 4), next = awkward_floats(n, 5), sent = awkward_floats(n, 6);
          const Floats next_read = rounded(next, next_bf16), sent_read = rounded(sent, next_bf16);
          Floats wanted_anchor = anchor, wanted = rounded(local, local_bf16);
          if (formula == 0) kernels::adopt_overwrite(next_read.data(), wanted_anchor.data(), wanted.data(), n);
          if (formula == 1) kernels::adopt_blend(next_read.data(), 0.25f, wanted_anchor.data(), wanted.data(), n);
          if (formula >= 2) {
            kernels::adopt_rebase(next_read.data(), formula == 2 ? sent_read.data() : nullptr, wanted_anchor.data(), wanted.data(), n);
          }
          At a(test::bytes_of(anchor), shift), l(payload_of(local, local_bf16), shift), x(payload_of(next, next_bf16), shift),
              s(payload_of(sent, next_bf16), shift);
          AdoptRow row{n, a.f32(), {l.data(), local_bf16}, {x.data(), next_bf16}, {}};
          if (formula == 2) row.sent = {s.data(), next_bf16};
          kernels::cuda::fragment_adopt(launcher_, {&row, 1}, static_cast<Adopt>(std::min(formula, 2)), 0.25f, nullptr);
          EXPECT_EQ(a.bytes(), test::bytes_of(wanted_anchor)) << n << " " << shift << " " << kinds << " " << formula;
          EXPECT_EQ(comparable(l.bytes(), local_bf16), comparable(payload_of(wanted, local_bf16), local_bf16))
              << n << " " << shift << " " << kinds << " " << formula;
        }
      }
    }
  }
}

// A learner that sent what it has, and whose contribution alone is the next version, ends there exactly.
TEST_P(CudaBodies, AdoptingTheAnchorItselfGoesBackToIt) {
  const Floats anchor = test::random_floats(5000, 7);
  Floats local = test::random_floats(5000, 8);
  Floats here = anchor;
  const AdoptRow row{5000, here.data(), kernels::cuda::out_f32(local.data()), kernels::cuda::in_f32(here.data()), {}};
  kernels::cuda::fragment_adopt(launcher_, {&row, 1}, Adopt::kOverwrite, 0.0f, nullptr);
  EXPECT_EQ(local, anchor);
  EXPECT_EQ(here, anchor);
}

// What was staged was not finite: the device decides that the global values are taken as they are.
TEST_P(CudaBodies, AFlagOnTheDeviceTurnsEveryFormulaIntoOverwrite) {
  for (const Adopt formula : {Adopt::kBlend, Adopt::kRebase}) {
    for (const bool finite : {false, true}) {
      Floats anchor = test::random_floats(100, 1), local = test::random_floats(100, 2);
      const Floats next = test::random_floats(100, 3);
      const AdoptRow row{100, anchor.data(), kernels::cuda::out_f32(local.data()), kernels::cuda::in_f32(next.data()), {}};
      kernels::cuda::fragment_adopt(launcher_, {&row, 1}, formula, 0.5f, &finite);
      EXPECT_EQ(local == next, !finite);
      EXPECT_EQ(anchor, next);
    }
  }
}

TEST_P(CudaBodies, ConversionRoundsAsTheCodec) {
  for (const std::uint64_t n : kSizes) {
    for (const bool bf16 : {false, true}) {
      const Floats values = awkward_floats(n, 9);
      At in(test::bytes_of(values), 4), out(Bytes(n * (bf16 ? 2 : 4)), 0);
      const ConvertRow row{n, kernels::cuda::in_f32(in.f32()), {out.data(), bf16}};
      kernels::cuda::convert(launcher_, {&row, 1});
      EXPECT_EQ(out.bytes(), payload_of(values, bf16)) << n;
    }
  }
}

constexpr kernels::Quantiser kQuantisers[] = {kernels::Quantiser::kInt8, kernels::Quantiser::kInt4};

void expect_quantised(test::TestedLauncher& launcher, kernels::Quantiser kind, const Floats& anchor, const Floats& local,
                      bool with_residual, kernels::Coarseness coarseness = 0) {
  const std::uint64_t n = anchor.size();
  const Floats residual = test::random_floats(n, 13, 0.01f);
  Floats left = residual, wanted_left = residual;
  Bytes wanted(kernels::quantised_bytes(kind, n)), found(wanted.size(), std::byte{0x5a});
  const kernels::Values values{anchor.data(), local.empty() ? nullptr : local.data(), with_residual ? wanted_left.data() : nullptr,
                               with_residual ? wanted_left.data() : nullptr, kernels::Precision::kF32, coarseness};
  kernels::quantise(kind, values, n, wanted.data());
  const kernels::cuda::QuantiseRow row{n, anchor.data(), local.empty() ? kernels::cuda::In{} : kernels::cuda::in_f32(local.data()),
                                       with_residual ? left.data() : nullptr, with_residual ? left.data() : nullptr, found.data(), kind,
                                       kernels::Precision::kF32, coarseness};
  kernels::cuda::quantise(launcher, {&row, 1});
  EXPECT_EQ(found, wanted) << n << " " << static_cast<int>(kind);
  EXPECT_EQ(comparable(test::bytes_of(left)), comparable(test::bytes_of(wanted_left))) << n << " " << static_cast<int>(kind);

  Floats decoded(n), wanted_decoded(n);
  kernels::dequantise(kind, wanted.data(), n, wanted_decoded.data());
  const kernels::cuda::DequantiseRow back{n, wanted.data(), decoded.data(), kind};
  kernels::cuda::dequantise(launcher, {&back, 1});
  EXPECT_EQ(comparable(test::bytes_of(decoded)), comparable(test::bytes_of(wanted_decoded))) << n << " " << static_cast<int>(kind);
}

TEST_P(CudaBodies, QuantisersHaveTheBitsOfTheCpuKernels) {
  for (const kernels::Quantiser kind : kQuantisers) {
    for (const std::uint64_t n : {0u, 1u, 7u, 127u, 128u, 129u, 4095u, 4096u, 4097u, 4225u, 10001u}) {
      for (const float scale : {1.0f, 1e-3f, 1e-40f, 1e30f}) {
        expect_quantised(launcher_, kind, test::random_floats(n, 1, scale), test::random_floats(n, 2, scale), true);
        expect_quantised(launcher_, kind, test::random_floats(n, 1, scale), test::random_floats(n, 2, scale), true, 1 + n % 20);
      }
      expect_quantised(launcher_, kind, test::random_floats(n, 1), {}, false);
      expect_quantised(launcher_, kind, Floats(n), {}, true);
      Floats poisoned = test::random_floats(n, 3);
      if (n > 0) poisoned[n / 2] = std::numeric_limits<float>::infinity();
      expect_quantised(launcher_, kind, poisoned, {}, false);
    }
  }
}

// More tensors than one launch holds, empty ones among them: each element is written once, and nothing beside them.
TEST_P(CudaBodies, AFragmentOfManyTensorsTakesFewLaunches) {
  constexpr std::uint64_t kTensors = 500;
  std::vector<std::uint64_t> sizes, offsets;
  std::uint64_t numel = 0;
  for (std::uint64_t i = 0; i < kTensors; ++i) {
    sizes.push_back(i % 7 == 0 ? 0 : i % 50 == 1 ? 4096 + i : i);
    offsets.push_back(numel);
    numel += sizes.back() + 3;  // a gap
  }
  const Floats anchor = test::random_floats(numel, 10), local = test::random_floats(numel, 11);
  Floats out(numel, -7.0f);
  std::vector<DiffRow> rows;
  for (std::uint64_t i = 0; i < kTensors; ++i) {
    rows.push_back({sizes[i], anchor.data() + offsets[i], kernels::cuda::in_f32(local.data() + offsets[i]),
                    kernels::cuda::out_f32(out.data() + offsets[i])});
  }
  kernels::cuda::fragment_diff(launcher_, rows);
  EXPECT_EQ(launcher_.launches, 3);
  for (std::uint64_t i = 0; i < kTensors; ++i) {
    for (std::uint64_t k = offsets[i]; k < offsets[i] + sizes[i] + 3; ++k) {
      const float expected = k < offsets[i] + sizes[i] ? anchor[k] - local[k] : -7.0f;
      ASSERT_EQ(out[k], expected) << i << " " << k;
    }
  }
}

TEST_P(CudaBodies, NothingToDoIsNoLaunch) {
  const DiffRow row{};
  kernels::cuda::fragment_diff(launcher_, {&row, 1});
  kernels::cuda::fragment_diff(launcher_, {});
  kernels::cuda::outer_step(launcher_, {});
  EXPECT_EQ(launcher_.launches, 0);
}

}  // namespace
}  // namespace diloco
