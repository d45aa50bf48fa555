// A TCP connection has at most its send buffer under way. Linux grows that to 4 MiB by default, which carries only about 50 Mbit/s over a
// round trip of 300 ms. A program may ask for more, but then the kernel no longer grows it, and grants only twice net.core.wmem_max.
#pragma once

#include <optional>

namespace diloco {

// The value for SO_SNDBUF, if that gives a larger buffer on this host than the kernel would grow by itself.
std::optional<int> larger_send_buffer();

// A connection whose ends have the same address has no link to fill. With a small buffer, its bytes are still in the cache when they are
// read, and an exchange takes an eighth less CPU time.
void shrink_send_buffer_within_host(int fd);

}  // namespace diloco
