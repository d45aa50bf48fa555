#include "diloco/learner/shared_anchors.h"

#include <fcntl.h>
#include <fmt/format.h>
#include <sys/mman.h>
#include <unistd.h>

#include <algorithm>
#include <cerrno>
#include <chrono>
#include <filesystem>
#include <random>
#include <system_error>
#include <thread>
#include <utility>

#include "diloco/base/clock.h"
#include "diloco/base/errors.h"

namespace diloco {
namespace {

constexpr std::uint64_t kLineFloats = 16;                     // a cache line: the first has the arrivals, and each tensor begins one
constexpr std::uint64_t kCalledOff = std::uint64_t{1} << 63;  // in the count of arrivals
constexpr Seconds kLookForRanksS = 0.05;
static_assert(std::atomic_ref<std::uint64_t>::is_always_lock_free);

void expect_call(bool succeeded, const char* call) {
  if (!succeeded) throw ConfigError(fmt::format("{} failed: {}", call, std::generic_category().message(errno)));
}

struct flock byte_of(std::uint32_t rank, short type) {
  struct flock lock = {};
  lock.l_type = type;
  lock.l_whence = SEEK_SET;
  lock.l_start = rank;
  lock.l_len = 1;
  return lock;
}

[[noreturn]] void fail_meeting(const std::string& why) {
  throw TransportError(
      fmt::format("island: a rank of the group has ended or is late ({}). Expected all ranks to adopt the global weights "
                  "together; end all ranks, start them again and resume from a checkpoint",
                  why));
}

}  // namespace

SharedAnchors::SharedAnchors(const std::vector<Tensor>& tensors, std::uint32_t rank, std::uint32_t ranks, Seconds timeout_s,
                             std::string address)
    : rank_(rank), ranks_(ranks), timeout_s_(timeout_s), address_(std::move(address)) {
  std::vector<std::uint64_t> offsets{kLineFloats};
  for (const Tensor& tensor : tensors) offsets.push_back(offsets.back() + (tensor.numel + kLineFloats - 1) / kLineFloats * kLineFloats);
  const std::size_t bytes = offsets.back() * sizeof(float);
  rank == 0 ? create(bytes) : open();
  struct flock lock = byte_of(rank, F_WRLCK);
  expect_call(::fcntl(file_.get(), F_OFD_SETLK, &lock) == 0, "fcntl");
  void* memory = ::mmap(nullptr, bytes, PROT_READ | PROT_WRITE, MAP_SHARED, file_.get(), 0);
  expect_call(memory != MAP_FAILED, "mmap");
  memory_.reset(memory, [bytes](void* mapped) { ::munmap(mapped, bytes); });
  bytes_ = bytes;
  for (std::size_t i = 0; i < tensors.size(); ++i) {
    whole_.emplace_back(static_cast<float*>(memory) + offsets[i], tensors[i].numel);
    first_own_.push_back(tensors[i].first_own);
  }
}

// Unlike a file in /dev/shm, this one is not bounded by a container's small mount, and cannot be left behind.
void SharedAnchors::create(std::size_t bytes) {
  std::random_device random;
  const std::string name = fmt::format("diloco-anchors-{:08x}{:08x}", random(), random());
  file_.reset(::memfd_create(name.c_str(), MFD_CLOEXEC));
  expect_call(file_.get() >= 0, "memfd_create");
  expect_call(::ftruncate(file_.get(), static_cast<off_t>(bytes)) == 0, "ftruncate");
  address_ = fmt::format("/proc/{}/fd/{} {}", ::getpid(), file_.get(), name);
}

// On another host the path may lead to any file, so the name is compared first.
void SharedAnchors::open() {
  const std::size_t space = address_.find(' ');
  const std::string path = address_.substr(0, space), name = address_.substr(space + 1);
  std::error_code unreadable;
  if (std::filesystem::read_symlink(path, unreadable).string().find(name) == std::string::npos) {
    throw ConfigError("it is on another host than rank 0, or cannot see that process");
  }
  file_.reset(::open(path.c_str(), O_RDWR | O_CLOEXEC));
  expect_call(file_.get() >= 0, "open");
}

std::span<const float> SharedAnchors::whole(std::uint32_t tensor) const {
  if (writing()) fail_meeting("the last adoption did not end on all ranks, so the anchors are incomplete");
  return whole_.at(tensor);
}

void SharedAnchors::begin_writing(const std::function<void()>& interrupted) {
  if (writing()) {
    call_off();
    fail_meeting("the last adoption did not end on this rank");
  }
  meet(interrupted);
}

void SharedAnchors::end_writing() { meet({}); }

void SharedAnchors::leave() {
  struct flock lock = byte_of(rank_, F_UNLCK);
  ::fcntl(file_.get(), F_OFD_SETLK, &lock);
}

void SharedAnchors::meet(const std::function<void()>& interrupted) {
  constexpr auto kLongestPause = std::chrono::microseconds(1000);
  std::uint64_t seen = arrivals().load();
  while (seen < kCalledOff && !arrivals().compare_exchange_weak(seen, seen + 1)) {
  }
  const TimePoint deadline = monotonic_now() + timeout_s_;
  TimePoint look_at = monotonic_now() + kLookForRanksS;
  for (auto pause = kLongestPause / 32; (seen = arrivals().load()) % kCalledOff < complete_at();
       pause = std::min(2 * pause, kLongestPause)) {
    if (seen >= kCalledOff) fail_meeting("a rank has stopped waiting for the others");
    std::this_thread::sleep_for(pause);
    if (monotonic_now() < look_at) continue;
    look_at = monotonic_now() + kLookForRanksS;
    try {
      expect_ranks(deadline);
    } catch (const TransportError&) {
      if (call_off()) throw;
    }
    try {
      if (interrupted) interrupted();
    } catch (...) {
      if (!call_off()) ++met_;  // the others are writing, and this rank will not
      throw;
    }
  }
  ++met_;
}

bool SharedAnchors::call_off() {
  std::uint64_t seen = arrivals().load();
  while (seen % kCalledOff < complete_at()) {
    if (arrivals().compare_exchange_weak(seen, seen | kCalledOff)) return true;
  }
  return false;
}

void SharedAnchors::expect_ranks(TimePoint deadline) const {
  for (std::uint32_t rank = 0; rank < ranks_; ++rank) {
    struct flock lock = byte_of(rank, F_WRLCK);
    if (rank == rank_ || ::fcntl(file_.get(), F_OFD_GETLK, &lock) != 0 || lock.l_type != F_UNLCK) continue;
    fail_meeting(fmt::format("rank {} has left", rank));
  }
  if (monotonic_now() > deadline) fail_meeting(fmt::format("not all ranks were there within {:g} s", timeout_s_));
}

}  // namespace diloco
