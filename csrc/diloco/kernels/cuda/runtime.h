// The calls of the CUDA runtime that torch's device-neutral interface lacks. Only with DILOCO_USE_CUDA. The caller has made a device
// current, and failures throw std::runtime_error with the driver's reason.
#pragma once

#include <cstddef>

struct CUstream_st;

namespace diloco::kernels::cuda {

// Pins host memory that exists already, so that a GPU copies it without the CPU.
void pin(void* memory, std::size_t bytes);
void unpin(void* memory);  // never throws

// Sleeps until all that is queued on the stream has run. cudaStreamSynchronize() would spin.
void drain(CUstream_st* stream);

}  // namespace diloco::kernels::cuda
