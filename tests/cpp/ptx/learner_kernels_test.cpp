// The PTX of a learner's kernels against the same bodies as g++ compiles them, with the options that only a learner uses.
// learner/device_mover_test.cpp compares those bodies with the CPU's code.
#include <gtest/gtest.h>

#include <functional>
#include <limits>

#include "diloco/kernels/cuda/passes.h"
#include "kernels/arrays.h"
#include "kernels/tested_launcher.h"

namespace diloco::test::ptx {
namespace {

using namespace kernels::cuda;
using kernels::Precision;
using kernels::Quantiser;

constexpr std::uint64_t kElements = kernels::kBlock + 141;  // The second block has a whole group, a whole piece and a rest.
constexpr Precision kPrecisions[] = {Precision::kF32, Precision::kBf16, Precision::kF16};
constexpr Adopt kFormulas[] = {Adopt::kOverwrite, Adopt::kBlend, Adopt::kRebase};
constexpr Quantiser kAllQuantisers[] = {Quantiser::kInt8, Quantiser::kInt4};

// A payload of random values.
class RandomPayload {
 public:
  explicit RandomPayload(bool bf16) : in_{.bytes = {.bf16 = bf16}} {
    const Floats values = random_floats(kElements, 3, 0.01F);
    bytes_ = bf16 ? bf16_bytes_of(values) : bytes_of(values);
  }

  // Its first `lead` elements belong to another rank.
  RandomPayload(Quantiser kind, std::uint32_t lead) : in_{{}, true, kind, lead, lead + kElements} {
    const Floats values = random_floats(in_.numel, 4 + lead, 0.01F);
    bytes_.resize(kernels::quantised_bytes(kind, in_.numel));
    kernels::quantise(kind, {values.data()}, in_.numel, bytes_.data());
  }

  EncodedIn in() const {
    EncodedIn in = in_;
    in.bytes.data = bytes_.data();
    return in;
  }

 private:
  EncodedIn in_;
  Bytes bytes_;
};

class LearnerKernels : public WithTestedLauncher {
 protected:
  // `pass` returns all that it has written.
  void expect_the_hosts_bits(const std::function<Bytes(Launcher&)>& pass) {
    HostLauncher host;
    const int before = launcher_.launches;
    EXPECT_EQ(pass(launcher_), pass(host));
    EXPECT_EQ(launcher_.launches, before + 1);
  }

  // The values of a parameter that has trained a little since the anchor.
  Floats trained(Precision precision) const {
    Floats values = random_floats(kElements, 2, 0.01F);
    for (std::uint64_t i = 0; i < kElements; ++i) values[i] = kernels::held_as(precision, anchor[i] + values[i]);
    return values;
  }

  void expect_adoption(const AdoptRule& rule, Precision precision, bool rounds, const EncodedIn& next, const EncodedIn& sent) {
    SCOPED_TRACE(testing::Message() << "formula " << static_cast<int>(rule.formula) << ", change " << rule.change << ", correction "
                                    << rule.correction << ", precision " << static_cast<int>(precision) << ", rounds " << rounds);
    expect_the_hosts_bits([&](Launcher& launcher) {
      Floats values = trained(precision);
      const float* const needed = rounds || rule.needs_anchor(precision) ? anchor.data() : nullptr;
      const AdoptEncodedRow row{kElements, needed, values.data(), next, sent, rounds, precision};
      adopt_encoded(launcher, {&row, 1}, rule);
      return bytes_of(values);
    });
  }

  const Floats anchor = random_floats(kElements, 1);
};
INSTANTIATE_TEST_SUITE_P(Threads, LearnerKernels, kBothOrders, order_name);

TEST_P(LearnerKernels, AdoptEncodedFollowsEveryRule) {
  const RandomPayload next(Quantiser::kInt4, 0), sent(true);
  for (const Adopt formula : kFormulas) {
    for (const Precision precision : kPrecisions) {
      for (const bool correction : {false, true}) {
        expect_adoption({formula, 0.25F, false, correction}, precision, false, next.in(), sent.in());
        expect_adoption({formula, 0.25F, true, correction}, precision, false, next.in(), sent.in());
        expect_adoption({formula, 0.25F, true, correction}, precision, true, next.in(), {});
      }
    }
  }
}

TEST_P(LearnerKernels, AdoptEncodedReadsEveryCodec) {
  std::vector<RandomPayload> payloads{RandomPayload(false), RandomPayload(true)};
  for (const Quantiser kind : kAllQuantisers) {
    for (const std::uint32_t lead : {0U, 3U, 4090U}) payloads.emplace_back(kind, lead);
  }
  for (std::size_t i = 0; i < payloads.size(); ++i) {
    SCOPED_TRACE(i);
    expect_adoption({Adopt::kRebase, 0.0F, true, false}, Precision::kF32, false, payloads[i].in(),
                    payloads[(i + 1) % payloads.size()].in());
  }
}

TEST_P(LearnerKernels, FragmentAdoptRoundsToEveryPrecision) {
  const RandomPayload next(false), sent(true);
  for (const Adopt formula : kFormulas) {
    for (const Precision precision : kPrecisions) {
      expect_the_hosts_bits([&](Launcher& launcher) {
        Floats moved = anchor, values = trained(precision);
        const AdoptRow row{kElements, moved.data(), out_f32(values.data()), next.in().bytes, sent.in().bytes, precision};
        fragment_adopt(launcher, {&row, 1}, formula, 0.25F, nullptr);
        return bytes_of(values);
      });
    }
  }
}

TEST_P(LearnerKernels, EncodersRoundToEveryPrecisionAndFlagWhatIsNotFinite) {
  for (const Precision precision : kPrecisions) {
    for (const bool finite : {true, false}) {
      Floats values = trained(precision);
      if (!finite) values.back() = std::numeric_limits<float>::infinity();
      expect_the_hosts_bits([&](Launcher& launcher) {
        Bytes out(2 * kElements);
        std::uint32_t flag = 0;
        const DiffRow row{kElements, anchor.data(), in_f32(values.data()), {out.data(), true}, /*seed=*/7, /*index=*/100, precision};
        fragment_diff(launcher, {&row, 1}, &flag);
        EXPECT_EQ(flag == 0, finite);
        return out;
      });
      const kernels::Coarseness coarseness = precision == Precision::kBf16 ? 12 : 0;
      for (const Quantiser kind : kAllQuantisers) {
        expect_the_hosts_bits([&](Launcher& launcher) {
          Bytes out(kernels::quantised_bytes(kind, kElements));
          std::uint32_t flag = 0;
          const QuantiseRow row{kElements, anchor.data(), in_f32(values.data()), nullptr, nullptr, out.data(), kind, precision, coarseness};
          quantise(launcher, {&row, 1}, &flag);
          EXPECT_EQ(flag == 0, finite);
          return out;
        });
      }
    }
  }
}

}  // namespace
}  // namespace diloco::test::ptx
