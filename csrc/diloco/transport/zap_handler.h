// Answers libzmq, which asks before it lets a peer with keys in (ZAP, https://rfc.zeromq.org/spec/27). Made in the server's own
// context and before the server binds: without somebody to ask, libzmq would let in everybody. Private to the ZeroMQ transport.
#pragma once

#include <functional>
#include <string>

#include "diloco/transport/allow_list.h"
#include "diloco/transport/zmq_common.h"

namespace diloco::zmq_detail {

class ZapHandler {
 public:
  ZapHandler(Context& context, AllowList allowed);
  void* get() const { return socket_.get(); }
  using Say = std::function<void(const std::string&)>;  // whom it has turned away, and trouble with the allow-list
  void answer(const Say& say);                          // all questions that have come
  const AllowList& allowed(const Say& say);             // as the file is now
  void close() { socket_.close(0); }

 private:
  Socket socket_;
  AllowList allowed_;
};

}  // namespace diloco::zmq_detail
