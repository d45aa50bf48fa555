#include "diloco/transport/greeting.h"

#include <arpa/inet.h>
#include <netinet/in.h>
#include <sys/socket.h>
#include <unistd.h>

#include <array>
#include <cerrno>

namespace diloco::zmq_detail {
namespace {

// Signature and version. The mechanism would follow, but libzmq hangs up on one that is not its own before it has told that.
constexpr std::array<unsigned char, 12> kQuestion = {0xff, 0, 0, 0, 0, 0, 0, 0, 0, 0x7f, 3, 1};
constexpr std::size_t kMechanismAt = 12, kMechanismBytes = 20;

bool would_wait() { return errno == EAGAIN || errno == EWOULDBLOCK || errno == EINTR; }

}  // namespace

GreetingProbe::GreetingProbe(const std::string& address, std::uint16_t port, TimePoint deadline)
    : fd_(::socket(AF_INET, SOCK_STREAM | SOCK_NONBLOCK | SOCK_CLOEXEC, 0)), deadline_(deadline) {
  sockaddr_in to{};
  to.sin_family = AF_INET;
  to.sin_port = htons(port);
  ::inet_pton(AF_INET, address.c_str(), &to.sin_addr);
  if (fd_ >= 0 && (::connect(fd_, reinterpret_cast<const sockaddr*>(&to), sizeof to) == 0 || errno == EINPROGRESS)) return;
  if (fd_ >= 0) ::close(fd_);
  fd_ = -1;
}

GreetingProbe::~GreetingProbe() {
  if (fd_ >= 0) ::close(fd_);
}

bool GreetingProbe::done(TimePoint now) {
  if (fd_ < 0 || now >= deadline_) return true;
  if (!asked_) {
    const ssize_t sent = ::send(fd_, kQuestion.data(), kQuestion.size(), MSG_NOSIGNAL);
    if (sent < 0) return !would_wait();
    asked_ = true;
  }
  while (received_.size() < kMechanismAt + kMechanismBytes) {
    std::array<char, 64> bytes;
    const ssize_t got = ::recv(fd_, bytes.data(), bytes.size(), 0);
    if (got < 0) return !would_wait();
    if (got == 0) return true;
    received_.append(bytes.data(), static_cast<std::size_t>(got));
  }
  if (received_[0] == '\xff' && received_[9] == '\x7f') mechanism_ = received_.substr(kMechanismAt, kMechanismBytes).c_str();
  return true;
}

}  // namespace diloco::zmq_detail
