#include "diloco/watch/http_client.h"

#include <event2/buffer.h>
#include <event2/event.h>
#include <event2/http.h>
#include <fmt/format.h>

#include <algorithm>
#include <cstring>
#include <deque>

#include "diloco/watch/event_handle.h"

namespace diloco::watch {
namespace {

constexpr timeval kPatience{2, 0};
constexpr ev_ssize_t kMostStatusBytes = 64 << 20;

std::string host_and_port(const Endpoint& at) { return at.canonical().substr(std::strlen("tcp://")); }

class StatusRequest {
 public:
  StatusRequest(event_base* base, const Endpoint& shard)
      : address_(host_and_port(shard)), answer_{"", fmt::format("no answer from {}", address_)} {
    try {
      const Endpoint at{require_address(shard.host), shard.port};
      connection_ = owned(evhttp_connection_base_new(base, nullptr, at.host.c_str(), at.port), evhttp_connection_free);
      evhttp_connection_set_max_headers_size(connection_.get(), kMostStatusBytes);
      evhttp_connection_set_max_body_size(connection_.get(), kMostStatusBytes);
      evhttp_request* request = owned(evhttp_request_new(on_reply, this), evhttp_request_free).release();  // the connection frees it
      evhttp_add_header(evhttp_request_get_output_headers(request), "Host", host_and_port(at).c_str());
      if (evhttp_make_request(connection_.get(), request, EVHTTP_REQ_GET, kStatusPath) != 0) done_ = true;
    } catch (const TransportError& error) {
      answer_.error = error.what();
      done_ = true;
    }
  }
  StatusRequest(const StatusRequest&) = delete;

  bool done() const { return done_; }
  const ShardAnswer& answer() const { return answer_; }

 private:
  static void on_reply(evhttp_request* request, void* self) {
    auto& asked = *static_cast<StatusRequest*>(self);
    asked.done_ = true;
    const int code = request != nullptr ? evhttp_request_get_response_code(request) : 0;
    if (code != 0) asked.answer_.error = fmt::format("{} answers with HTTP status {} and no status of a syncer", asked.address_, code);
    if (code != HTTP_OK) return;
    evbuffer* body = evhttp_request_get_input_buffer(request);
    asked.answer_.status.resize(evbuffer_get_length(body));
    evbuffer_remove(body, asked.answer_.status.data(), asked.answer_.status.size());
  }

  std::string address_;
  ShardAnswer answer_;
  bool done_ = false;
  EventHandle<evhttp_connection> connection_{nullptr, evhttp_connection_free};
};

}  // namespace

std::vector<ShardAnswer> fetch_statuses(const std::vector<Endpoint>& shards) {
  if (shards.empty()) return {};
  const auto base = owned(event_base_new(), event_base_free);
  std::deque<StatusRequest> requests;
  for (const Endpoint& shard : shards) requests.emplace_back(base.get(), shard);
  event_base_loopexit(base.get(), &kPatience);
  while (!std::ranges::all_of(requests, &StatusRequest::done)) {
    if (event_base_loop(base.get(), EVLOOP_ONCE) != 0 || event_base_got_exit(base.get()) != 0) break;
  }
  std::vector<ShardAnswer> answers;
  answers.reserve(requests.size());
  for (const StatusRequest& request : requests) answers.push_back(request.answer());
  return answers;
}

}  // namespace diloco::watch
