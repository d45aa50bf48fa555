// diloco_ptx_tests [GOOGLETEST'S OPTIONS] FILE.ptx ...
//
// Runs the tests of the CUDA kernels on the PTX of these files. Without a filter, it also fails if some kernel has not been launched.
#include <gtest/gtest.h>

#include <exception>
#include <iostream>

#include "ptx/runtime.h"

namespace {

class EveryKernelRuns : public testing::Environment {
  void TearDown() override { EXPECT_EQ(diloco::test::ptx::kernels_never_launched(), std::vector<std::string>{}); }
};

}  // namespace

int main(int argc, char** argv) try {
  testing::InitGoogleTest(&argc, argv);
  for (int i = 1; i < argc; ++i) diloco::test::ptx::load_module(argv[i]);
  if (GTEST_FLAG_GET(filter) == "*") testing::AddGlobalTestEnvironment(new EveryKernelRuns);
  return RUN_ALL_TESTS();
} catch (const std::exception& error) {
  std::cerr << error.what() << '\n';
  return 1;
}
