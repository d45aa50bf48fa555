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

inline std::uint64_t room_for_connections(std::uint64_t limit) { return limit - std::min(kOtherDescriptors, limit / 2); }

}  // namespace diloco
