#include "diloco/base/types.h"

#include <sys/mman.h>

#include <atomic>
#include <cstdlib>
#include <limits>
#include <new>

namespace diloco {
namespace {

constexpr std::size_t kAlignment = 64;

// Large blocks come at the same place in a page. Arrays that are walked side by side then meet in the same sets of a cache,
// and a load waits for a store 4096 bytes before it: a merge took a tenth longer. So each begins a few lines further on.
constexpr std::size_t kStaggerFrom = 1 << 20, kStaggerStep = 5 * kAlignment, kPage = 4096;

std::size_t stagger(std::size_t bytes) {
  static std::atomic<std::size_t> made{0};
  return bytes < kStaggerFrom ? 0 : made.fetch_add(kStaggerStep, std::memory_order_relaxed) % kPage;
}

// The first touch of a large buffer costs more than copying it, unless it comes in huge pages. The kernel may ignore the advice.
void advise_huge_pages(std::byte* data, std::size_t bytes) {
  constexpr std::size_t kHugePage = 2 << 20;
  const std::size_t head = (kHugePage - reinterpret_cast<std::uintptr_t>(data) % kHugePage) % kHugePage;
  if (bytes >= 2 * kHugePage) ::madvise(data + head, (bytes - head) / kHugePage * kHugePage, MADV_HUGEPAGE);
}

}  // namespace

std::string to_string(const Version& version) {
  return std::to_string(version.epoch) + "." + std::to_string(version.n);
}

std::shared_ptr<Buffer> Buffer::make(std::size_t bytes) { return std::shared_ptr<Buffer>(new Buffer(bytes)); }

// calloc rather than aligned_alloc and memset: big blocks then come as untouched zero pages, so the I/O thread can
// allocate a whole fragment without writing to it.
Buffer::Buffer(std::size_t bytes) : raw_(nullptr), data_(nullptr), size_(bytes), capacity_(bytes) {
  if (bytes > std::numeric_limits<std::size_t>::max() - kAlignment - kPage) throw std::bad_alloc();
  const std::size_t shift = stagger(bytes);
  raw_ = std::calloc(bytes + kAlignment + shift, 1);
  if (raw_ == nullptr) throw std::bad_alloc();
  const auto address = reinterpret_cast<std::uintptr_t>(raw_);
  data_ = static_cast<std::byte*>(raw_) + shift + (kAlignment - address % kAlignment) % kAlignment;
  advise_huge_pages(data_, bytes);
}

Buffer::~Buffer() { std::free(raw_); }

}  // namespace diloco
