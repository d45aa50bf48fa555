#include "diloco/bench/raw_tcp.h"

#include <arpa/inet.h>
#include <netinet/in.h>
#include <netinet/tcp.h>
#include <sys/socket.h>

#include <algorithm>
#include <cerrno>
#include <cstring>
#include <string>

#include "diloco/base/errors.h"

namespace diloco::bench {
namespace {

[[noreturn]] void fail(const char* what) {
  throw TransportError(std::string("raw TCP over loopback: ") + what + ": " + std::strerror(errno));
}

}  // namespace

BufferPtr filled(std::uint64_t bytes) {
  auto buffer = Buffer::make(bytes);
  std::memset(buffer->data(), 1, bytes);
  return buffer;
}

RawTcp::RawTcp() {
  const Descriptor listener(::socket(AF_INET, SOCK_STREAM | SOCK_CLOEXEC, 0));
  if (listener.get() < 0) fail("socket");
  sockaddr_in address{};
  address.sin_family = AF_INET;
  address.sin_addr.s_addr = htonl(INADDR_LOOPBACK);
  auto* const at = reinterpret_cast<sockaddr*>(&address);
  socklen_t size = sizeof address;
  if (::bind(listener.get(), at, size) != 0 || ::listen(listener.get(), 1) != 0) fail("listen");
  if (::getsockname(listener.get(), at, &size) != 0) fail("getsockname");
  ends_[0].reset(::socket(AF_INET, SOCK_STREAM | SOCK_CLOEXEC, 0));
  if (end(0) < 0 || ::connect(end(0), at, size) != 0) fail("connect");
  ends_[1].reset(::accept4(listener.get(), nullptr, nullptr, SOCK_CLOEXEC));
  if (end(1) < 0) fail("accept");
  const int one = 1;
  for (const Descriptor& end : ends_) ::setsockopt(end.get(), IPPROTO_TCP, TCP_NODELAY, &one, sizeof one);
}

void send_all(int end, std::span<const std::byte> bytes) {
  while (!bytes.empty()) {
    const ssize_t sent = ::send(end, bytes.data(), std::min(bytes.size(), kPiece), MSG_NOSIGNAL);
    if (sent < 0 && errno != EINTR) fail("send");
    if (sent > 0) bytes = bytes.subspan(static_cast<std::size_t>(sent));
  }
}

void receive_all(int end, std::span<std::byte> bytes) {
  while (!bytes.empty()) {
    const ssize_t got = ::recv(end, bytes.data(), std::min(bytes.size(), kPiece), 0);
    if (got == 0) errno = ECONNRESET;
    if (got == 0 || (got < 0 && errno != EINTR)) fail("recv");
    if (got > 0) bytes = bytes.subspan(static_cast<std::size_t>(got));
  }
}

}  // namespace diloco::bench
