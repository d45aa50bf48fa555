#include "ptx/runtime.h"

#include <cstdlib>
#include <fstream>
#include <map>
#include <set>
#include <sstream>

#include "ptx/parser.h"

namespace diloco::test::ptx {
namespace {

struct LoadedKernel {
  Kernel kernel;
  std::string file;
};

struct RuntimeState {
  std::map<const void*, std::string> names;  // The kernel that each function of the host stands for.
  std::map<std::string, LoadedKernel> kernels;
  std::set<std::string> launched;
  std::string error;
};

// nvcc's code registers the kernels before main(), possibly before the globals of this file exist.
RuntimeState& runtime_state() {
  static RuntimeState state;
  return state;
}

}  // namespace

void load_module(const std::filesystem::path& file) {
  std::ostringstream text;
  if (!(text << std::ifstream(file).rdbuf())) throw PtxError(file.string() + " cannot be read");
  try {
    for (auto& [name, kernel] : parse_module(text.str())) runtime_state().kernels[name] = {std::move(kernel), file.string()};
  } catch (const PtxError& error) {
    throw PtxError(file.string() + ": " + error.what());
  }
}

std::vector<std::string> kernels_never_launched() {
  // The linker leaves out a file whose kernels nothing calls, so only the PTX has those.
  const RuntimeState& state = runtime_state();
  std::set<std::string> names;
  for (const auto& [function, name] : state.names) names.insert(name);
  for (const auto& [name, kernel] : state.kernels) names.insert(name);
  std::erase_if(names, [&](const std::string& name) { return state.launched.contains(name); });
  return {names.begin(), names.end()};
}

// These are the functions that launch.cuh and the host code of nvcc call. Their names and arguments are CUDA's.
// NOLINTBEGIN(bugprone-reserved-identifier, readability-identifier-naming)
extern "C" {

struct dim3 {
  unsigned x, y, z;
};
enum cudaError_t : int { cudaSuccess = 0, cudaErrorLaunchFailure = 719 };

cudaError_t cudaLaunchKernel(const void* function, dim3 grid, dim3 block, void** arguments, std::size_t shared_bytes, CUstream_st* stream) {
  RuntimeState& state = runtime_state();
  const std::string& name = state.names.at(function);
  const auto loaded = state.kernels.find(name);
  if (loaded == state.kernels.end()) {
    state.error = "none of the PTX files has " + name;
  } else if (grid.y != 1 || grid.z != 1 || block.y != 1 || block.z != 1 || shared_bytes != 0) {
    state.error = "the interpreter knows only launches in one dimension, without dynamic shared memory";
  } else {
    try {
      run_grid(loaded->second.kernel, grid.x, block.x, arguments[0], stream->schedule);
      state.launched.insert(name);
      return cudaSuccess;
    } catch (const PtxError& error) {
      state.error = loaded->second.file + ": " + error.what();
    }
  }
  return cudaErrorLaunchFailure;
}

// The launcher calls this only to clear an error that it already has.
cudaError_t cudaGetLastError() { return cudaErrorLaunchFailure; }
const char* cudaGetErrorString(cudaError_t) { return runtime_state().error.c_str(); }

void __cudaRegisterFunction(void**, const void* function, char*, const char* name, int, void*, void*, void*, void*, int*) {
  runtime_state().names[function] = name;
}

// The PTX comes from files, so the binary that nvcc has embedded is ignored.
void** __cudaRegisterFatBinary(void*) { return nullptr; }
void __cudaRegisterFatBinaryEnd(void**) {}
void __cudaUnregisterFatBinary(void**) {}

// The linker needs these for managed variables and for launches with <<<...>>>, which the library does not have.
void __cudaInitModule() { std::abort(); }
void __cudaPopCallConfiguration() { std::abort(); }
void __cudaGetKernel() { std::abort(); }
void __cudaLaunchKernel() { std::abort(); }
}
// NOLINTEND(bugprone-reserved-identifier, readability-identifier-naming)

}  // namespace diloco::test::ptx
