#include "diloco/transport/endpoint.h"

#include <arpa/inet.h>
#include <netdb.h>
#include <netinet/in.h>
#include <sys/socket.h>

#include <algorithm>

#include "diloco/base/errors.h"
#include "diloco/base/typed_text.h"
#include "diloco/base/shard.h"
#include "diloco/transport/transport.h"

namespace diloco {
namespace {

constexpr const char* kForm = "expected HOST:PORT, for example 127.0.0.1:29400";

bool is_host_character(char c) {
  return (c >= 'a' && c <= 'z') || (c >= 'A' && c <= 'Z') || (c >= '0' && c <= '9') || c == '.' || c == '-' || c == '_';
}

[[noreturn]] void refuse(std::string text, const std::string& problem) {
  std::replace(text.begin(), text.end(), '\0', '?');
  throw ConfigError(std::string(kForm) + "; got '" + text + "': " + problem);
}

std::uint16_t parse_port(const std::string& text, const std::string& port) {
  const bool digits = !port.empty() && port.size() <= 5 &&
                      std::all_of(port.begin(), port.end(), [](char c) { return c >= '0' && c <= '9'; });
  if (!digits || std::stoul(port) > 65535) refuse(text, "the port must be a number from 0 to 65535");
  return static_cast<std::uint16_t>(std::stoul(port));
}

// The shortest form. An IPv4-mapped address is the IPv4 address that it stands for.
std::string text_of(const in6_addr& address) {
  char text[INET6_ADDRSTRLEN] = {};
  const bool mapped = IN6_IS_ADDR_V4MAPPED(&address);
  ::inet_ntop(mapped ? AF_INET : AF_INET6, address.s6_addr + (mapped ? 12 : 0), text, sizeof text);
  return text;
}

// What stands between the brackets: an address, and for a link-local one "%" and its interface.
std::string parse_ipv6(const std::string& text, const std::string& inside) {
  const auto percent = inside.find('%');
  in6_addr address{};
  if (inside.find('\0') != std::string::npos || ::inet_pton(AF_INET6, inside.substr(0, percent).c_str(), &address) != 1) {
    refuse(text, "brackets are for an IPv6 address, as in [::1]:29400");
  }
  const bool link_local = IN6_IS_ADDR_LINKLOCAL(&address);
  if (percent == std::string::npos && !link_local) return text_of(address);
  if (!link_local) refuse(text, "only a link-local IPv6 address (fe80::/10) is followed by % and an interface");
  const std::string zone = percent == std::string::npos ? "" : inside.substr(percent + 1);
  if (zone.empty() || !std::all_of(zone.begin(), zone.end(), is_host_character)) {
    refuse(text, "a link-local IPv6 address needs the name of an interface of this machine, as in [fe80::1%eth0]:29400");
  }
  return text_of(address) + "%" + zone;
}

std::vector<std::string> addresses_in(int family, const std::string& host, std::string* why) {
  addrinfo hints{};
  hints.ai_family = family;
  hints.ai_socktype = SOCK_STREAM;
  addrinfo* found = nullptr;
  const int rc = ::getaddrinfo(host.c_str(), nullptr, &hints, &found);
  if (rc != 0) {
    if (why) *why = ::gai_strerror(rc);
    return {};
  }
  std::vector<std::string> addresses;
  for (const addrinfo* a = found; a != nullptr; a = a->ai_next) {
    char text[NI_MAXHOST] = {};
    if (::getnameinfo(a->ai_addr, a->ai_addrlen, text, sizeof text, nullptr, 0, NI_NUMERICHOST) != 0) continue;
    if (std::find(addresses.begin(), addresses.end(), text) == addresses.end()) addresses.emplace_back(text);
  }
  ::freeaddrinfo(found);
  return addresses;
}

}  // namespace

Endpoint split_endpoint(const std::string& text) {
  std::string rest(trimmed(text));
  if (const auto scheme = rest.find("://"); scheme != std::string::npos) {
    if (lower_case(rest.substr(0, scheme)) != "tcp") refuse(text, "only tcp:// is supported");
    rest = rest.substr(scheme + 3);
  }
  if (rest.starts_with('[')) {
    const auto close = rest.find(']');
    if (close == std::string::npos) refuse(text, "the closing bracket is missing");
    if (rest.compare(close, 2, "]:") != 0) refuse(text, "the port is missing");
    return {parse_ipv6(text, rest.substr(1, close - 1)), parse_port(text, rest.substr(close + 2))};
  }
  if (std::count(rest.begin(), rest.end(), ':') > 1) refuse(text, "an IPv6 address goes in brackets, as in [::1]:29400");
  const auto colon = rest.find(':');
  if (colon == std::string::npos) refuse(text, "the port is missing");
  Endpoint endpoint;
  endpoint.host = rest.substr(0, colon);
  if (endpoint.host.empty()) refuse(text, "the host is missing");
  if (endpoint.host.size() > 253 ||
      (endpoint.host != "*" && !std::all_of(endpoint.host.begin(), endpoint.host.end(), is_host_character))) {
    refuse(text, "the host has characters that no name or address has");
  }
  endpoint.port = parse_port(text, rest.substr(colon + 1));
  return endpoint;
}

Endpoint split_remote_endpoint(const std::string& text) {
  Endpoint endpoint = split_endpoint(text);
  if (endpoint.host == "*" || endpoint.host == "0.0.0.0" || endpoint.host == "::") {
    refuse(text, "'" + endpoint.host + "' is an address to bind, not one to connect to");
  }
  if (endpoint.port == 0) refuse(text, "port 0 is for bind; give the port the syncer printed");
  return endpoint;
}

std::vector<std::string> resolve_host(const std::string& host, std::string* why) {
  const std::vector<std::string> ipv4 = addresses_in(AF_INET, host, nullptr);
  // Asked for IPv4, glibc makes 127.0.0.1 of a line for ::1 in /etc/hosts.
  if (ipv4 == std::vector<std::string>{"127.0.0.1"} && host != "localhost") {
    const std::vector<std::string> all = addresses_in(AF_UNSPEC, host, nullptr);
    if (!all.empty() && std::all_of(all.begin(), all.end(), is_ipv6)) return all;
  }
  return ipv4.empty() ? addresses_in(AF_INET6, host, why) : ipv4;
}

std::string require_address(const std::string& host) {
  std::string why = "no address";
  const std::vector<std::string> addresses = resolve_host(host, &why);
  if (!addresses.empty()) return addresses.front();
  if (is_ipv6(host)) throw TransportError("cannot resolve '" + host + "': expected an interface of this machine after the %; see `ip link`");
  throw TransportError("cannot resolve host name '" + host + "' (" + why + "); check the spelling, or give its IP address");
}

std::string address_of(int fd) {
  sockaddr_storage peer{};
  socklen_t size = sizeof peer;
  if (::getpeername(fd, reinterpret_cast<sockaddr*>(&peer), &size) != 0) return {};
  if (peer.ss_family == AF_INET6) return text_of(reinterpret_cast<const sockaddr_in6*>(&peer)->sin6_addr);
  char text[INET_ADDRSTRLEN] = {};
  if (peer.ss_family == AF_INET) ::inet_ntop(AF_INET, &reinterpret_cast<const sockaddr_in*>(&peer)->sin_addr, text, sizeof text);
  return text;
}

bool is_loopback_address(const std::string& address) {
  return address.starts_with("127.") || address.starts_with("::ffff:127.") || address == "::1";
}

std::string parse_endpoint(const std::string& text) { return split_endpoint(text).canonical(); }

std::vector<std::string> parse_endpoints(const std::string& list) {
  std::vector<std::string> endpoints;
  for (std::size_t begin = 0, end = 0; end < list.size() || endpoints.empty(); begin = end + 1) {
    end = std::min(list.find(',', begin), list.size());
    if (list.find(',') != std::string::npos && trimmed(list.substr(begin, end - begin)).empty()) refuse(list, "an address beside a comma is missing");
    const std::string endpoint = split_remote_endpoint(list.substr(begin, end - begin)).canonical();
    if (const auto same = std::find(endpoints.begin(), endpoints.end(), endpoint); same != endpoints.end()) {
      throw ConfigError("the list of shards names " + endpoint + " twice, for shards " + std::to_string(same - endpoints.begin()) +
                        " and " + std::to_string(endpoints.size()) + "; expected the address of every shard once");
    }
    endpoints.push_back(endpoint);
  }
  if (endpoints.size() > kMaxShards) {
    throw ConfigError("expected at most " + std::to_string(kMaxShards) + " addresses of shards, got " + std::to_string(endpoints.size()));
  }
  return endpoints;
}

bool is_loopback_endpoint(const std::string& canonical) {
  const Endpoint endpoint = split_endpoint(canonical);
  if (endpoint.host == "*") return false;
  const std::vector<std::string> addresses = resolve_host(endpoint.host, nullptr);
  return !addresses.empty() && std::all_of(addresses.begin(), addresses.end(), is_loopback_address);
}

}  // namespace diloco
