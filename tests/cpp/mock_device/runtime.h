// What torch asks of an accelerator: streams, events, and allocators for its memory and for pinned memory.
#pragma once

#include <ATen/core/Tensor.h>

#include <cstdint>

namespace diloco::mock {

constexpr auto kDeviceType = c10::DeviceType::PrivateUse1;

c10::Allocator* device_allocator();
bool is_pinned(const void* address);
void pin(void* memory, std::size_t bytes);
void unpin(void* memory);
void resize_storage(const c10::Storage& storage, std::size_t bytes);

// A CPU tensor over the same memory, for the threads of the streams. Ordinary host memory is kept alive by it.
at::Tensor on_host(const at::Tensor& tensor);

// The modelled time of moving so many bytes.
double over_pcie_s(std::uint64_t bytes);
double in_device_memory_s(std::uint64_t bytes);

}  // namespace diloco::mock
