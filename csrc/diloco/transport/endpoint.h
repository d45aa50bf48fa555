// Endpoint texts taken apart, and names turned into addresses. For the transports and `diloco doctor`.
#pragma once

#include <cstdint>
#include <string>
#include <vector>

namespace diloco {

inline bool is_ipv6(const std::string& host) { return host.find(':') != std::string::npos; }

struct Endpoint {
  std::string host;  // name, IPv4 address, IPv6 address in its shortest form and without brackets, or "*"
  std::uint16_t port = 0;
  std::string canonical() const { return "tcp://" + (is_ipv6(host) ? "[" + host + "]" : host) + ":" + std::to_string(port); }
};

// Throws ConfigError as parse_endpoint().
Endpoint split_endpoint(const std::string& text);
// The same for somewhere to connect to: a real host and a port.
Endpoint split_remote_endpoint(const std::string& text);
// The IPv4 addresses of a host, or if it has none its IPv6 addresses; resolver errors in `why`. May ask the network; empty if there
// are none.
std::vector<std::string> resolve_host(const std::string& host, std::string* why);
// The first of them. Throws TransportError if the name has no address.
std::string require_address(const std::string& host);
// Address of the other end of a socket, or "". An IPv4 peer of an IPv6 socket has its IPv4 address.
std::string address_of(int fd);
// True for a numeric address in 127/8, also mapped into IPv6, and for ::1.
bool is_loopback_address(const std::string& address);

}  // namespace diloco
