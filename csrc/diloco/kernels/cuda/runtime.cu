#include <cuda_runtime_api.h>

#include <memory>
#include <stdexcept>

#include "diloco/kernels/cuda/runtime.h"

namespace diloco::kernels::cuda {
namespace {

void expect_success(cudaError_t error) {
  if (error == cudaSuccess) return;
  cudaGetLastError();  // it is told here, not to whoever asks next
  throw std::runtime_error(cudaGetErrorString(error));
}

}  // namespace

void pin(void* memory, std::size_t bytes) { expect_success(cudaHostRegister(memory, bytes, cudaHostRegisterDefault)); }

void unpin(void* memory) {
  if (cudaHostUnregister(memory) != cudaSuccess) cudaGetLastError();  // the driver has shut down, and has let go of the memory
}

void drain(CUstream_st* stream) {
  cudaEvent_t event = nullptr;
  expect_success(cudaEventCreateWithFlags(&event, cudaEventBlockingSync | cudaEventDisableTiming));
  const std::unique_ptr<CUevent_st, cudaError_t (*)(cudaEvent_t)> owner(event, cudaEventDestroy);
  expect_success(cudaEventRecord(event, stream));
  expect_success(cudaEventSynchronize(event));
}

}  // namespace diloco::kernels::cuda
