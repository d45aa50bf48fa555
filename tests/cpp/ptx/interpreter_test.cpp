// Each check of the interpreter passes a sound kernel, and fails one that differs from it only in the mistake.
#include <gtest/gtest.h>

#include <string>
#include <vector>

#include "diloco/kernels/cuda/passes.h"
#include "ptx/parser.h"
#include "ptx/runtime.h"

namespace diloco::test::ptx {
namespace {

// The statements of a test follow in line 7. They find the address of global memory in %rd0, and the thread's number in %r0.
constexpr const char* kPrologue = R"(.visible .entry test(.param .align 8 .b8 argument[8]) .maxntid 2, 1, 1 {
  .reg .pred %p<2>; .reg .b32 %r<4>; .reg .b64 %rd<2>;
  .shared .align 8 .b8 common[16];
  .local .align 4 .b8 own[16];
  ld.param.u64 %rd0, [argument];
  mov.u32 %r0, %tid.x; setp.eq.u32 %p0, %r0, 0;
)";

class Interpreter : public testing::Test {
 protected:
  // Returns the message of the error, or an empty text.
  std::string error_of(const std::string& statements, Schedule schedule = Schedule::kAscending, std::uint32_t threads = 2) {
    const std::uint32_t* const address = words.data();
    try {
      run_grid(parse_module(kPrologue + statements + "\n}").at("test"), 1, threads, static_cast<const void*>(&address), schedule);
    } catch (const PtxError& error) {
      return error.what();
    }
    return "";
  }

  void expect_caught(const std::string& sound, const std::string& mistaken, const std::string& message) {
    EXPECT_EQ(error_of(sound), "") << sound;
    EXPECT_PRED_FORMAT2(testing::IsSubstring, message, error_of(mistaken)) << mistaken;
  }

  std::uint32_t result_of(const std::string& statement, Schedule schedule = Schedule::kAscending) {
    EXPECT_EQ(error_of(statement + "@%p0 st.global.u32 [%rd0], %r1;", schedule), "");
    return words[0];
  }

  std::vector<std::uint32_t> words = std::vector<std::uint32_t>(5);
};

TEST_F(Interpreter, RefusesAMisalignedAccess) {
  expect_caught("ld.global.u32 %r1, [%rd0+4];", "ld.global.u32 %r1, [%rd0+2];", "misaligned");
  expect_caught("st.global.v4.u32 [%rd0], {1, 2, 3, 4};", "st.global.v4.u32 [%rd0+4], {1, 2, 3, 4};", "misaligned");
  expect_caught("ld.param.u32 %r1, [argument+4];", "ld.param.u32 %r1, [argument+1];", "misaligned");
  expect_caught("st.shared.u64 [common+8], 1;", "st.shared.u64 [common+4], 1;", "misaligned");
  expect_caught("st.local.u32 [own], 1;", "st.local.u64 [own], 1;", "misaligned");  // It is declared with an alignment of 4.
}

TEST_F(Interpreter, RefusesAnAccessOutOfBounds) {
  expect_caught("st.global.u8 [%rd0+19], 1;", "st.global.u8 [%rd0+20], 1;", "out of bounds");
  expect_caught("ld.global.u32 %r1, [%rd0+16];", "ld.global.u64 %rd1, [%rd0+16];", "out of bounds");
  expect_caught("ld.global.u8 %r1, [%rd0];", "ld.global.u8 %r1, [%rd0+-1];", "out of bounds");
  expect_caught("atom.global.exch.b32 %r1, [%rd0], 1;", "atom.global.exch.b32 %r1, [0], 1;", "out of bounds");
  expect_caught("ld.param.u8 %r1, [argument+7];", "ld.param.u8 %r1, [argument+8];", "out of bounds");
  expect_caught("st.shared.u32 [common+12], 1;", "st.shared.u32 [common+16], 1;", "out of bounds");
  expect_caught("ld.shared.u32 %r1, [common];", "ld.shared.u32 %r1, [common+-4];", "out of bounds");
  expect_caught("st.local.u32 [own+12], 1;", "st.local.u32 [own+16], 1;", "line 7, block 0, thread 0: an access to 4 bytes of local");
}

TEST_F(Interpreter, RefusesThreadsThatDoNotComeToTheSameBarrier) {
  expect_caught("bar.sync 0;", "@%p0 bar.sync 0;", "the same barrier");
  expect_caught("bar.sync 0; @!%p0 ret;", "@!%p0 ret; bar.sync 0;", "the same barrier");
  expect_caught("bar.sync 0; bar.sync 0;", "@%p0 bar.sync 0; @!%p0 bar.sync 0;", "the same barrier");
}

TEST_F(Interpreter, ShowsAMissingBarrierInOneOfItsSchedules) {
  const std::string write = "@!%p0 st.shared.u32 [common], 7;", read = "ld.shared.u32 %r1, [common];";
  EXPECT_EQ(result_of(write + "bar.sync 0;" + read, Schedule::kAscending), 7U);
  EXPECT_EQ(result_of(write + "bar.sync 0;" + read, Schedule::kDescending), 7U);
  EXPECT_EQ(result_of(write + read, Schedule::kAscending), 0xffffffffU);
  EXPECT_EQ(result_of(write + read, Schedule::kDescending), 7U);
}

TEST_F(Interpreter, RefusesWhatItDoesNotKnowEvenWhereNoThreadComes) {
  expect_caught("ret; not.b32 %r1, %r0;", "ret; brev.b32 %r1, %r0;", "line 7: the instruction brev.b32 is unknown");
  expect_caught("add.rn.f32 %r1, %r0, %r0;", "add.f32 %r1, %r0, %r0;", "add.f32 is unknown");
  expect_caught("sqrt.rn.f32 %r1, %r0;", "sqrt.rn.ftz.f32 %r1, %r0;", "sqrt.rn.ftz.f32 is unknown");
  expect_caught("mov.u32 %r1, %ctaid.x;", "mov.u32 %r1, %laneid;", "%laneid is unknown");
  expect_caught("bar.sync 0;", "bar.sync 0, 32;", "bar.sync with 2 operands is unknown");
  expect_caught("bra done; done:", "bra done;", "the label done is unknown");
  EXPECT_THROW(parse_module(".func helper() { ret; }"), PtxError);
}

TEST_F(Interpreter, RefusesMoreThreadsThanTheKernelAllows) {
  EXPECT_PRED_FORMAT2(testing::IsSubstring, "1 to 2 threads", error_of("", Schedule::kAscending, 3));
}

// In these cases a CPU's instruction of the same name does something else.
TEST_F(Interpreter, ComputesAsTheDeviceDoes) {
  EXPECT_EQ(result_of("sub.rn.f32 %r1, 0f7F800000, 0f7F800000;"), 0x7fffffffU);
  EXPECT_EQ(result_of("cvt.rzi.s32.f32 %r1, 0f7F800000;"), 0x7fffffffU);
  EXPECT_EQ(result_of("cvt.rzi.s32.f32 %r1, 0f7FC00000;"), 0U);
  EXPECT_EQ(result_of("shl.b32 %r1, 1, 32;"), 0U);
  EXPECT_EQ(result_of("shr.s32 %r1, -8, 33;"), 0xffffffffU);
  EXPECT_EQ(result_of("copysign.f32 %r1, 0fBF800000, 0f40000000;"), 0xc0000000U);
  EXPECT_EQ(result_of("setp.ne.f32 %p1, 0f7FC00000, 0f00000000; selp.u32 %r1, 1, 2, %p1;"), 2U);
}

TEST_F(Interpreter, AFaultComesOutOfTheLauncherWithTheNameOfTheKernel) {
  PtxLauncher launcher(Order::kForward);
  const std::vector<float> in(9);
  std::vector<float> out(8);
  const kernels::cuda::ConvertRow row{in.size(), kernels::cuda::in_f32(in.data()), kernels::cuda::out_f32(out.data())};
  try {
    kernels::cuda::convert(launcher, {&row, 1});
    ADD_FAILURE() << "nine values were written into an array of eight";
  } catch (const std::runtime_error& error) {
    EXPECT_PRED_FORMAT2(testing::IsSubstring, "the kernel convert", error.what());
    EXPECT_PRED_FORMAT2(testing::IsSubstring, "out of bounds", error.what());
  }
}

}  // namespace
}  // namespace diloco::test::ptx
