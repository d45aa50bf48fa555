// A stand-in for the CUDA runtime. The library's CudaLauncher is linked against it, and its launches run in the interpreter at once.
#pragma once

#include <filesystem>
#include <string>
#include <vector>

#include "diloco/kernels/cuda/cuda_launcher.h"
#include "kernels/any_launcher.h"
#include "kernels/host_launcher.h"
#include "ptx/machine.h"

// NOLINTNEXTLINE(readability-identifier-naming): This is CUDA's name for a stream.
struct CUstream_st {
  diloco::test::ptx::Schedule schedule;
};

namespace diloco::test::ptx {

// Makes the kernels of a PTX file available to launches. Throws PtxError if it cannot be read or decoded.
void load_module(const std::filesystem::path& file);

// Returns the mangled names of the library's kernels that have not run yet.
std::vector<std::string> kernels_never_launched();

// It takes the place of a HostLauncher. A PtxError comes out as the CudaLauncher's own std::runtime_error.
class PtxLauncher final : public AnyLauncher<PtxLauncher> {
 public:
  explicit PtxLauncher(Order order) : stream_{order == Order::kForward ? Schedule::kAscending : Schedule::kDescending} {}

  int launches = 0;

 private:
  friend AnyLauncher;

  template <class Body>
  void launch(const Body& body) {
    ++launches;
    kernels::cuda::CudaLauncher(&stream_).run(body);
  }

  CUstream_st stream_;
};

}  // namespace diloco::test::ptx
