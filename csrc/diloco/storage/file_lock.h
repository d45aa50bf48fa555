// Locks on open files, on whatever a file system offers. Some cluster file systems refuse flock, and some have no locks at all.
#pragma once

#include <cstdint>

namespace diloco {

enum class LockOutcome : std::uint8_t { kLocked, kHeld, kUnsupported };

// Tries flock and then fcntl, and never waits. Either lock ends when the last copy of the descriptor is closed. Open the file for reading
// and writing, because fcntl needs the former for a shared lock and the latter for an exclusive one.
LockOutcome try_lock(int fd, bool exclusive = true);

}  // namespace diloco
