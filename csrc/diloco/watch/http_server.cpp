#include "diloco/watch/http_server.h"

#include <event2/buffer.h>
#include <event2/event.h>
#include <event2/http.h>
#include <event2/listener.h>
#include <fmt/format.h>
#include <netdb.h>
#include <netinet/in.h>
#include <pthread.h>
#include <strings.h>
#include <sys/eventfd.h>
#include <sys/resource.h>

#include <cerrno>
#include <chrono>
#include <cstring>
#include <thread>
#include <utility>

#include "diloco/base/descriptor.h"
#include "diloco/transport/endpoint.h"
#include "diloco/watch/event_handle.h"

namespace diloco::watch {
namespace {

// Every connection has an event, so this also bounds the descriptors that HTTP takes from learners and the state directory.
constexpr int kMostEvents = 32;
constexpr int kIdleSeconds = 5, kMostHeaderBytes = 32 << 10, kNiceness = 10;
constexpr const char* kContentPolicy =
    "default-src 'none'; script-src 'self'; style-src 'self'; connect-src 'self'; img-src data:; base-uri 'none'; form-action 'none'";

Endpoint given_address(const std::string& address) {
  try {
    return split_endpoint(address);
  } catch (const ConfigError& error) {
    throw ConfigError(fmt::format("--http: {}", error.what()));
  }
}

std::string numeric_host(const Endpoint& given, bool is_public) {
  std::string host = given.host == "*" ? "0.0.0.0" : require_address(given.host);
  if (is_public || is_loopback_address(host)) return host;
  throw ConfigError(
      fmt::format("--http '{}' can be reached from other machines, and HTTP has no keys: expected a loopback address such as "
                  "127.0.0.1:9400 (reached through an SSH tunnel), or --http-public if everyone who can reach it may read the run's status",
                  given.host));
}

EventHandle<evconnlistener> listen_on(event_base* base, const Endpoint& at) {
  addrinfo hints{}, *found = nullptr;
  hints.ai_socktype = SOCK_STREAM;
  hints.ai_flags = AI_NUMERICHOST | AI_NUMERICSERV;
  const int failure = ::getaddrinfo(at.host.c_str(), std::to_string(at.port).c_str(), &hints, &found);
  if (failure != 0) throw TransportError(fmt::format("--http: cannot use '{}': {}", at.host, ::gai_strerror(failure)));
  const auto address = owned(found, ::freeaddrinfo);
  evconnlistener* listener =
      evconnlistener_new_bind(base, nullptr, nullptr, LEV_OPT_CLOSE_ON_FREE | LEV_OPT_CLOSE_ON_EXEC | LEV_OPT_REUSEABLE, -1,
                              address->ai_addr, static_cast<int>(address->ai_addrlen));
  if (listener != nullptr) return {listener, evconnlistener_free};
  throw TransportError(fmt::format("--http: cannot listen on port {} of {}: {}; give an address of this machine and a free port, or port 0",
                                   at.port, at.host, std::strerror(errno)));
}

std::uint16_t port_of(evconnlistener* listener) {
  sockaddr_in6 address{};  // an IPv4 address has its port in the same place
  socklen_t size = sizeof address;
  ::getsockname(evconnlistener_get_fd(listener), reinterpret_cast<sockaddr*>(&address), &size);
  return ntohs(address.sin6_port);
}

void release_body(const void*, std::size_t, void* body) { delete static_cast<std::shared_ptr<const std::string>*>(body); }

void send_reply(evhttp_request* request, const HttpReply& reply) {
  evkeyvalq* headers = evhttp_request_get_output_headers(request);
  evhttp_add_header(headers, "Content-Type", (reply.type + "; charset=utf-8").c_str());
  evhttp_add_header(headers, "Content-Security-Policy", kContentPolicy);
  evhttp_add_header(headers, "X-Content-Type-Options", "nosniff");
  evhttp_add_header(headers, "Cache-Control", "no-store");
  evhttp_add_header(headers, "Connection", "close");
  if (reply.code == HTTP_BADMETHOD) evhttp_add_header(headers, "Allow", "GET, HEAD");
  if (evhttp_request_get_command(request) != EVHTTP_REQ_HEAD) {
    auto* body = new std::shared_ptr(reply.body);
    evbuffer* out = evhttp_request_get_output_buffer(request);
    if (evbuffer_add_reference(out, reply.body->data(), reply.body->size(), release_body, body) != 0) delete body;
  }
  evhttp_send_reply(request, reply.code, nullptr, nullptr);
}

Descriptor new_eventfd() {
  const int fd = ::eventfd(0, EFD_CLOEXEC);
  if (fd < 0) throw TransportError(fmt::format("--http: cannot make an eventfd: {}", std::strerror(errno)));
  return Descriptor(fd);
}

}  // namespace

HttpReply text_reply(int code, std::string text) { return {code, "text/plain", std::make_shared<const std::string>(std::move(text))}; }

class HttpServer::Impl {
 public:
  Impl(const Endpoint& given, bool is_public) : name_(given.host), is_public_(is_public), at_{numeric_host(given, is_public), given.port} {
    auto listener = listen_on(base_.get(), at_);
    at_.port = port_of(listener.get());
    if (evhttp_bind_listener(http_.get(), listener.get()) == nullptr) throw TransportError("--http: out of memory");
    listener_ = listener.release();
    // Without a free descriptor, accept() fails again at once.
    evconnlistener_set_error_cb(listener_, [](evconnlistener*, void*) { std::this_thread::sleep_for(std::chrono::milliseconds(100)); });
    evhttp_set_timeout(http_.get(), kIdleSeconds);
    evhttp_set_max_headers_size(http_.get(), kMostHeaderBytes);
    evhttp_set_max_body_size(http_.get(), 0);
    evhttp_set_bevcb(http_.get(), on_connection, this);
    evhttp_set_gencb(http_.get(), on_request, this);
    event_add(stop_.get(), nullptr);
  }
  ~Impl() {
    ::eventfd_write(wakeup_.get(), 1);
    if (thread_.joinable()) thread_.join();
  }

  std::string url() const { return "http" + at_.canonical().substr(std::strlen("tcp")) + "/"; }

  void serve(Handler handler) {
    handler_ = std::move(handler);
    thread_ = std::thread([this] { run(); });
  }

 private:
  void run() {
    ::pthread_setname_np(::pthread_self(), "diloco-http");
    ::setpriority(PRIO_PROCESS, 0, std::max(kNiceness, ::getpriority(PRIO_PROCESS, 0)));  // on Linux, of this thread alone
    while (!stopped_ && event_base_loop(base_.get(), EVLOOP_ONCE) >= 0) {
      if (!full()) evconnlistener_enable(listener_);
    }
  }

  bool full() const { return event_base_get_num_events(base_.get(), EVENT_BASE_COUNT_ADDED) >= kMostEvents; }

  // Further connections wait in the kernel's backlog. With null, libevent makes its usual buffers.
  static bufferevent* on_connection(event_base*, void* self) {
    auto& server = *static_cast<Impl*>(self);
    if (server.full()) evconnlistener_disable(server.listener_);
    return nullptr;
  }

  static void on_stop(evutil_socket_t, short, void* self) { static_cast<Impl*>(self)->stopped_ = true; }

  static void on_request(evhttp_request* request, void* self) {
    HttpReply reply;
    try {
      reply = static_cast<Impl*>(self)->answer(request);
    } catch (const std::exception& error) {
      reply = text_reply(HTTP_INTERNAL, fmt::format("Internal error: {}; please report this.\n", error.what()));
    }
    send_reply(request, reply);
  }

  HttpReply answer(evhttp_request* request) const {
    const evhttp_cmd_type method = evhttp_request_get_command(request);
    if (method != EVHTTP_REQ_GET && method != EVHTTP_REQ_HEAD) return text_reply(HTTP_BADMETHOD, "This server is read-only: use GET.\n");
    if (const char* host = evhttp_request_get_host(request); !is_public_ && host != nullptr && !names_this_machine(host)) {
      return text_reply(403, fmt::format("Expected the host localhost or an IP address, got '{}'. Open {}, or start the syncer with "
                                         "--http-public.\n",
                                         host, url()));
    }
    const char* path = evhttp_uri_get_path(evhttp_request_get_evhttp_uri(request));
    return handler_(path != nullptr ? path : "");
  }

  // Any web site could otherwise read a loopback server, by pointing its own name at 127.0.0.1 (DNS rebinding).
  bool names_this_machine(const std::string& host) const {
    return host.starts_with('[') || host.find_first_not_of("0123456789.") == std::string::npos ||
           ::strcasecmp(host.c_str(), "localhost") == 0 || ::strcasecmp(host.c_str(), name_.c_str()) == 0;
  }

  std::string name_;
  bool is_public_;
  Endpoint at_;
  Handler handler_;
  Descriptor wakeup_ = new_eventfd();  // wakes the event loop from another thread
  EventHandle<event_base> base_ = owned(event_base_new(), event_base_free);
  EventHandle<evhttp> http_ = owned(evhttp_new(base_.get()), evhttp_free);
  EventHandle<event> stop_ = owned(event_new(base_.get(), wakeup_.get(), EV_READ, on_stop, this), event_free);
  evconnlistener* listener_ = nullptr;  // http_ owns it
  bool stopped_ = false;                // of the server's thread
  std::thread thread_;
};

HttpServer::HttpServer(const std::string& address, bool is_public) : impl_(std::make_unique<Impl>(given_address(address), is_public)) {}
HttpServer::~HttpServer() = default;
std::string HttpServer::url() const { return impl_->url(); }
void HttpServer::serve(Handler handler) { impl_->serve(std::move(handler)); }

}  // namespace diloco::watch
