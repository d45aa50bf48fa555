// A read-only HTTP server on libevent, with one thread of low priority and a bounded number of connections.
// The process must ignore SIGPIPE.
#pragma once

#include <functional>
#include <memory>
#include <string>

namespace diloco::watch {

struct HttpReply {
  int code = 200;
  std::string type = "text/plain";
  std::shared_ptr<const std::string> body;  // sent without a copy
};
HttpReply text_reply(int code, std::string text);

class HttpServer {
 public:
  using Handler = std::function<HttpReply(const std::string& path)>;

  // Listens at once. Throws ConfigError for a malformed address, or one off loopback unless `is_public`, and TransportError if it
  // cannot be bound.
  HttpServer(const std::string& address, bool is_public);
  ~HttpServer();
  HttpServer(const HttpServer&) = delete;

  std::string url() const;  // with the real port
  // Starts the thread that answers GET and HEAD requests with `handler`. Call it once.
  void serve(Handler handler);

 private:
  class Impl;
  std::unique_ptr<Impl> impl_;
};

}  // namespace diloco::watch
