#include "diloco/transport/send_buffer.h"

#include <netinet/in.h>
#include <sys/socket.h>

#include <cstring>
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

void shrink_send_buffer_within_host(int fd) {
  constexpr int kSmall = 256 << 10;
  sockaddr_in6 own{}, other{};  // An address of IPv4 has its port at the same place.
  socklen_t own_size = sizeof own, other_size = sizeof other;
  if (::getsockname(fd, reinterpret_cast<sockaddr*>(&own), &own_size) != 0) return;
  if (::getpeername(fd, reinterpret_cast<sockaddr*>(&other), &other_size) != 0) return;
  own.sin6_port = other.sin6_port;
  if (std::memcmp(&own, &other, sizeof own) == 0) ::setsockopt(fd, SOL_SOCKET, SO_SNDBUF, &kSmall, sizeof kSmall);
}

}  // namespace diloco
