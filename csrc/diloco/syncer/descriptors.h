// How many connections the limit on open files leaves room for.
#pragma once

#include <sys/resource.h>

#include <algorithm>
#include <cstdint>

namespace diloco {

constexpr std::uint64_t kOtherDescriptors = 64;  // libzmq's own, logs, the state directory

inline std::uint64_t open_files_limit() {
  rlimit limit{};
  return ::getrlimit(RLIMIT_NOFILE, &limit) == 0 ? limit.rlim_cur : RLIM_INFINITY;
}

// The usual soft limit of 1024 protects programs that call select(), which the syncer does not.
inline void raise_open_files_limit() {
  rlimit limit{};
  if (::getrlimit(RLIMIT_NOFILE, &limit) != 0) return;
  limit.rlim_cur = limit.rlim_max;
  ::setrlimit(RLIMIT_NOFILE, &limit);
}

// A learner has a control connection and one for leases, and each of its parts has `lanes` more. A few peers only look.
inline std::uint64_t connections_for(std::uint64_t learners, std::uint64_t parts, std::uint64_t lanes) {
  return (2 * learners) + (lanes * parts) + 64;
}

inline std::uint64_t room_for_connections(std::uint64_t limit) { return limit - std::min(kOtherDescriptors, limit / 2); }

}  // namespace diloco
