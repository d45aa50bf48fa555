#include "diloco/transport/greeting.h"

#include <netdb.h>
#include <sys/socket.h>

#include <array>
#include <cerrno>
#include <memory>

namespace diloco::zmq_detail {
namespace {

// Signature and version. The mechanism would follow, but libzmq hangs up on one that is not its own before it has told that.
constexpr std::array<unsigned char, 12> kQuestion = {0xff, 0, 0, 0, 0, 0, 0, 0, 0, 0x7f, 3, 1};
constexpr std::size_t kMechanismAt = 12, kMechanismBytes = 20;

bool would_wait() { return errno == EAGAIN || errno == EWOULDBLOCK || errno == EINTR; }

}  // namespace

GreetingProbe::GreetingProbe(const std::string& address, std::uint16_t port, TimePoint deadline) : deadline_(deadline) {
  addrinfo hints{};
  hints.ai_flags = AI_NUMERICHOST | AI_NUMERICSERV;
  hints.ai_socktype = SOCK_STREAM;
  addrinfo* found = nullptr;
  if (::getaddrinfo(address.c_str(), std::to_string(port).c_str(), &hints, &found) != 0) return;
  const std::unique_ptr<addrinfo, void (*)(addrinfo*)> to(found, ::freeaddrinfo);
  fd_.reset(::socket(to->ai_family, SOCK_STREAM | SOCK_NONBLOCK | SOCK_CLOEXEC, 0));
  if (fd() >= 0 && ::connect(fd(), to->ai_addr, to->ai_addrlen) != 0 && errno != EINPROGRESS) fd_.reset();
}

bool GreetingProbe::done(TimePoint now) {
  if (fd() < 0 || now >= deadline_) return true;
  if (!asked_) {
    const ssize_t sent = ::send(fd(), kQuestion.data(), kQuestion.size(), MSG_NOSIGNAL);
    if (sent < 0) return !would_wait();
    asked_ = true;
  }
  while (received_.size() < kMechanismAt + kMechanismBytes) {
    std::array<char, 64> bytes;
    const ssize_t got = ::recv(fd(), bytes.data(), bytes.size(), 0);
    if (got < 0) return !would_wait();
    if (got == 0) return true;
    received_.append(bytes.data(), static_cast<std::size_t>(got));
  }
  if (received_[0] == '\xff' && received_[9] == '\x7f') mechanism_ = received_.substr(kMechanismAt, kMechanismBytes).c_str();
  return true;
}

}  // namespace diloco::zmq_detail
