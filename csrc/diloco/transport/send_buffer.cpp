#include "diloco/transport/send_buffer.h"

#include <sys/socket.h>

#include <fstream>

#include "diloco/base/descriptor.h"

namespace diloco {

std::optional<int> larger_send_buffer() {
  constexpr int kWanted = 8 << 20;  // The kernel doubles it for its bookkeeping, so it holds a default credit window.
  int least = 0, first = 0, grown = 0, granted = 0;
  if (!(std::ifstream("/proc/sys/net/ipv4/tcp_wmem") >> least >> first >> grown)) return std::nullopt;
  const Descriptor trial(::socket(AF_INET, SOCK_STREAM | SOCK_CLOEXEC, 0));
  socklen_t size = sizeof granted;
  const bool known = ::setsockopt(trial.get(), SOL_SOCKET, SO_SNDBUF, &kWanted, sizeof kWanted) == 0 &&
                     ::getsockopt(trial.get(), SOL_SOCKET, SO_SNDBUF, &granted, &size) == 0;
  return known && granted > grown ? std::optional(kWanted) : std::nullopt;
}

}  // namespace diloco
