#include "diloco/learner/ledger_file.h"

#include <fcntl.h>
#include <fmt/format.h>
#include <sys/mman.h>
#include <unistd.h>

#include <algorithm>
#include <array>
#include <atomic>
#include <bit>
#include <cerrno>
#include <cstring>

#include "diloco/base/errors.h"

namespace diloco {
namespace {

constexpr auto kMagicValue = std::bit_cast<std::uint64_t>(std::array{'D', 'L', 'C', 'O', 'L', 'E', 'D', '1'});
constexpr std::size_t kHeader = 128;
constexpr std::size_t kEntry = 32;
constexpr std::size_t kGrowth = 64 * 1024;
// Address space, not memory: the mapping never moves, and pages exist only once the file has grown over them.
constexpr std::size_t kReserved = std::size_t{1} << 32;

enum Field : std::size_t { kMagic = 0, kIncarnation = 8, kTokens = 16, kFragments = 24, kEntries = 32, kState = 40, kPid = 48 };

// A learner id is any text; a file name is not.
std::string safe_name(const std::string& learner_id) {
  std::string name = learner_id;
  std::replace(name.begin(), name.end(), '/', '_');
  std::replace(name.begin(), name.end(), '\0', '_');
  return name;
}

}  // namespace

LedgerFile::LedgerFile(const std::string& dir, const std::string& learner_id, Incarnation incarnation, std::uint64_t pid)
    : path_(fmt::format("{}/{}.{:016x}.ledger", dir, safe_name(learner_id), incarnation)),
      fd_(::open(path_.c_str(), O_RDWR | O_CREAT | O_EXCL | O_CLOEXEC, 0644)) {
  if (fd_.get() < 0 || !grow_to(kGrowth)) fail("create");
  void* mapped = ::mmap(nullptr, kReserved, PROT_READ | PROT_WRITE, MAP_SHARED | MAP_NORESERVE, fd_.get(), 0);
  if (mapped == MAP_FAILED) fail("map");
  base_ = static_cast<std::byte*>(mapped);
  store(kIncarnation, incarnation);
  store(kPid, pid);
  std::memcpy(base_ + 64, learner_id.data(), std::min<std::size_t>(learner_id.size(), 64));
  store(Field::kMagic, kMagicValue);  // last: a file with the magic has a whole header
}

LedgerFile::~LedgerFile() { ::munmap(base_, kReserved); }

void LedgerFile::set_fragments(std::uint64_t fragments) { store(kFragments, fragments); }
void LedgerFile::progress(std::uint64_t tokens) { store(kTokens, tokens); }

void LedgerFile::discard(FragmentId fragment, std::uint64_t from, std::uint64_t to, DiscardReason reason) {
  const std::size_t at = kHeader + entries_ * kEntry;
  // Beyond what was allocated a store would raise SIGBUS on a full disk. The entry is then missing, which the audit
  // reports as a gap.
  if (at + kEntry > size_ && !grow_to(size_ + kGrowth)) return;
  const std::uint64_t entry[4] = {fragment, from, to, static_cast<std::uint64_t>(reason)};
  std::memcpy(base_ + at, entry, kEntry);
  store(kEntries, ++entries_);  // after the entry: a reader never counts half of one
}

void LedgerFile::close() { store(kState, 1); }

void LedgerFile::store(std::size_t offset, std::uint64_t value) {
  std::atomic_ref<std::uint64_t>(*reinterpret_cast<std::uint64_t*>(base_ + offset))
      .store(value, std::memory_order_release);
}

bool LedgerFile::grow_to(std::size_t bytes) {
  if (bytes > kReserved) return false;
  const int error = ::posix_fallocate(fd_.get(), 0, static_cast<off_t>(bytes));
  if (error != 0) {
    errno = error;
    return false;
  }
  size_ = bytes;
  return true;
}

void LedgerFile::fail(const char* what) {
  const int error = errno;
  if (fd_.get() >= 0) ::unlink(path_.c_str());
  throw ConfigError(fmt::format("ledger_dir: cannot {} '{}': {}; name a directory that exists and can be written",
                                what, path_, std::strerror(error)));
}

}  // namespace diloco
