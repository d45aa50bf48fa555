// The merge and the outer step of a fragment as the CUDA kernels do them, run on the CPU, against merge/ and outer/.
#include <gtest/gtest.h>

#include <cmath>
#include <limits>

#include "diloco/kernels/cuda/passes.h"
#include "diloco/merge/segment_merge.h"
#include "diloco/outer/outer_factors.h"
#include "kernels/arrays.h"
#include "kernels/tested_launcher.h"

namespace diloco {
namespace {

using kernels::cuda::MergeKind;
using kernels::cuda::MergeRow;
using test::Bytes;
using test::Floats;
using test::Order;

using CudaMerge = test::WithTestedLauncher;
INSTANTIATE_TEST_SUITE_P(Threads, CudaMerge, test::kBothOrders, test::order_name);

// A fragment as its members sent it, payloads and all.
struct CudaCase {
  std::vector<MergeRow> rows;
  std::vector<Bytes> payloads;
  std::vector<double> weights;
  std::uint64_t numel = 0;

  CudaCase(const std::vector<std::uint64_t>& sizes, std::size_t members, int bf16_mask = 1, float scale = 1.0f) {
    std::uint64_t bytes = 0;
    for (std::size_t i = 0; i < sizes.size(); ++i) {
      const bool bf16 = bf16_mask >> i % 2 & 1;
      rows.push_back({sizes[i], bytes, numel, bf16, i % 3 != 2});
      numel += sizes[i];
      bytes = (bytes + sizes[i] * (bf16 ? 2 : 4) + 63) / 64 * 64;
    }
    for (std::size_t m = 0; m < members; ++m) {
      Bytes payload(bytes);
      for (std::size_t i = 0; i < sizes.size(); ++i) {
        const Floats values = test::random_floats(sizes[i], 100 * m + i, scale * (1.0f + static_cast<float>(m)));
        put(&payload, i, values);
      }
      payloads.push_back(std::move(payload));
      weights.push_back(1.0 + 0.7 * static_cast<double>(m));
    }
  }

  void put(Bytes* payload, std::size_t row, const Floats& values) const {
    const Bytes bytes = rows[row].bf16 ? test::bf16_bytes_of(values) : test::bytes_of(values);
    if (!bytes.empty()) std::memcpy(payload->data() + rows[row].byte_offset, bytes.data(), bytes.size());
  }

  std::vector<const std::byte*> pointers() const {
    std::vector<const std::byte*> out;
    for (const Bytes& payload : payloads) out.push_back(payload.data());
    return out;
  }

  Floats on_the_device(test::TestedLauncher& launcher, MergeKind kind) const {
    Floats out(numel, std::nanf(""));
    const auto payload_pointers = pointers();
    const kernels::cuda::Merge merge{kind, rows, payload_pointers, weights.data(), out.data()};
    std::vector<double> workspace(kernels::cuda::merge_workspace_bytes(merge) / sizeof(double), std::nan(""));
    kernels::cuda::run_merge(launcher, merge, workspace.data());
    return out;
  }

  Floats on_the_cpu(bool all_mean = false) const {
    double total = 0.0;
    for (const double weight : weights) total += weight;
    Floats out(numel);
    for (const MergeRow& row : rows) {
      std::vector<SegmentMember> members;
      for (std::size_t m = 0; m < payloads.size(); ++m) {
        if (weights[m] == 0.0) continue;
        const std::byte* payload = payloads[m].data() + row.byte_offset;
        const double norm = std::sqrt(kernels::norm_squared(payload, row.bf16, row.numel, nullptr));
        members.push_back({row.bf16 ? Codec::kBf16 : Codec::kF32, payload, weights[m] / total, norm});
      }
      if (row.rda && !all_mean) rda_merge(members, row.numel, out.data() + row.out_at);
      else mean_merge(members, row.numel, out.data() + row.out_at);
    }
    return out;
  }
};

const std::vector<std::uint64_t> kFragment = {4096, 1, 0, 17, 4097, 33, 10001, 64, 5, 8191, 2, 777};

void expect_bits(const Floats& found, const Floats& wanted) { EXPECT_EQ(test::bits_of(found), test::bits_of(wanted)); }

TEST_P(CudaMerge, HasTheBitsOfTheSyncers) {
  for (const std::size_t members : {1u, 2u, 3u, 5u, 8u, 9u, 20u}) {
    for (const int bf16_mask : {0, 1, 3}) {
      const CudaCase given(kFragment, members, bf16_mask);
      expect_bits(given.on_the_device(launcher_, MergeKind::kRda), given.on_the_cpu());
    }
  }
}

TEST_P(CudaMerge, MeanAloneReadsThePayloadsOnce) {
  CudaCase given(kFragment, 6);
  for (MergeRow& row : given.rows) row.rda = false;
  expect_bits(given.on_the_device(launcher_, MergeKind::kMean), given.on_the_cpu(true));
  EXPECT_EQ(launcher_.launches, 2);
}

TEST_P(CudaMerge, RdaTakesFiveLaunchesWhateverTheNumberOfTensors) {
  const CudaCase given(std::vector<std::uint64_t>(kernels::cuda::Table<MergeRow>::kMost, 40), 3);
  expect_bits(given.on_the_device(launcher_, MergeKind::kRda), given.on_the_cpu());
  EXPECT_EQ(launcher_.launches, 5);
  const CudaCase more(std::vector<std::uint64_t>(450, 40), 3);
  expect_bits(more.on_the_device(launcher_, MergeKind::kRda), more.on_the_cpu());
  EXPECT_EQ(launcher_.launches, 5 + 15);
}

// Extreme scales, members that weigh nothing, zero tensors, directions that cancel, equal members.
TEST_P(CudaMerge, AwkwardMembers) {
  for (const float scale : {1e-44f, 1e-30f, 1e30f, 1e37f}) {
    const CudaCase given(kFragment, 4, 1, scale);
    expect_bits(given.on_the_device(launcher_, MergeKind::kRda), given.on_the_cpu());
  }
  CudaCase weightless(kFragment, 4);
  weightless.weights[1] = 0.0;
  expect_bits(weightless.on_the_device(launcher_, MergeKind::kRda), weightless.on_the_cpu());

  CudaCase zeros(kFragment, 3);
  for (std::size_t i = 0; i < kFragment.size(); ++i) {
    zeros.put(&zeros.payloads[0], i, Floats(kFragment[i]));
    if (i % 2 == 0) zeros.put(&zeros.payloads[1], i, Floats(kFragment[i]));  // one member left: the mean
    if (i % 4 == 0) zeros.put(&zeros.payloads[2], i, Floats(kFragment[i]));
  }
  expect_bits(zeros.on_the_device(launcher_, MergeKind::kRda), zeros.on_the_cpu());

  CudaCase opposite(kFragment, 2);
  opposite.weights = {1.0, 1.0};
  for (std::size_t i = 0; i < kFragment.size(); ++i) {
    Floats values = test::random_floats(kFragment[i], i);
    opposite.put(&opposite.payloads[0], i, values);
    for (float& value : values) value = -value;
    opposite.put(&opposite.payloads[1], i, values);
  }
  expect_bits(opposite.on_the_device(launcher_, MergeKind::kRda), opposite.on_the_cpu());
  expect_bits(opposite.on_the_device(launcher_, MergeKind::kGram), opposite.on_the_cpu());

  CudaCase twins(kFragment, 3);
  twins.payloads[1] = twins.payloads[2] = twins.payloads[0];
  expect_bits(twins.on_the_device(launcher_, MergeKind::kRda), twins.on_the_cpu());
}

// Not the same bits: ||s|| comes from the products, before s is rounded. Relative to the tensor's norm within 2^-22.
TEST_P(CudaMerge, GramAgreesToTheLastBits) {
  for (const std::size_t members : {1u, 2u, 3u, 8u}) {
    const CudaCase given(kFragment, members, 1);
    const Floats found = given.on_the_device(launcher_, MergeKind::kGram), wanted = given.on_the_cpu();
    for (const MergeRow& row : given.rows) {
      double error = 0.0, norm = 0.0;
      for (std::uint64_t i = row.out_at; i < row.out_at + row.numel; ++i) {
        error += std::pow(double{found[i]} - double{wanted[i]}, 2);
        norm += std::pow(double{wanted[i]}, 2);
      }
      EXPECT_LE(std::sqrt(error), std::ldexp(std::sqrt(norm), -22)) << members << " " << row.numel;
    }
  }
  EXPECT_EQ(launcher_.launches, 4 * 3);
}

TEST_P(CudaMerge, NormsOfTensorsAreThoseOfTheScreen) {
  for (const int bf16_mask : {0, 1, 3}) {
    CudaCase given(kFragment, 1, bf16_mask);
    std::uint64_t blocks = 0;
    for (MergeRow& row : given.rows) {
      row.rda = true;
      blocks += kernels::cuda::blocks_of(row.numel);
    }
    given.put(&given.payloads[0], 3, Floats(kFragment[3], std::numeric_limits<float>::infinity()));
    std::vector<double> workspace(blocks), norms(given.rows.size());
    kernels::cuda::tensor_norms(launcher_, given.rows, given.payloads[0].data(), workspace.data(), norms.data());
    for (std::size_t i = 0; i < given.rows.size(); ++i) {
      const MergeRow& row = given.rows[i];
      const std::byte* payload = given.payloads[0].data() + row.byte_offset;
      EXPECT_EQ(norms[i], std::sqrt(kernels::norm_squared(payload, row.bf16, row.numel, nullptr))) << i;
    }
    EXPECT_FALSE(std::isfinite(norms[3]));
  }
}

TEST_P(CudaMerge, OuterStepsHaveTheBitsOfTheSyncers) {
  std::vector<OuterOptions> all(4);
  all[0] = {OuterKind::kSgd, 0.7f};
  all[1] = {OuterKind::kNesterov, 0.7f, 0.9f};
  all[2] = {OuterKind::kAdam, 0.3f, 0.9f, 0.95f, 0.1f};
  all[3] = {OuterKind::kDelayedNesterov, 0.7f, 0.9f, 0.95f, 0.1f, 3, 0.25f};
  for (const OuterOptions& options : all) {
    for (const std::uint64_t n : {1u, 8u, 4095u, 4097u, 10001u}) {
      const std::uint64_t arrays = outer_state_floats(options);
      Floats theta = test::random_floats(n, 1), state(arrays * n);
      Floats wanted = theta, wanted_state = state;
      for (std::uint64_t step = 0; step < 5; ++step) {
        Floats gradient = test::random_floats(n, 50 + step);
        gradient[0] = step == 3 ? std::numeric_limits<float>::max() : std::numeric_limits<float>::denorm_min();
        kernels::cuda::outer_step(launcher_, {outer_factors(options, step), gradient.data(), theta.data(),
                                              arrays > 0 ? state.data() : nullptr, arrays > 1 ? state.data() + n : nullptr, n});
        outer_step(options, step, gradient.data(), wanted.data(), {wanted_state.data(), n}, wanted.data(), {wanted_state.data(), n}, n);
        expect_bits(theta, wanted);
        expect_bits(state, wanted_state);
      }
    }
  }
}

}  // namespace
}  // namespace diloco
