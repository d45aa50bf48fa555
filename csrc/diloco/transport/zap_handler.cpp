#include "diloco/transport/zap_handler.h"

#include <array>
#include <vector>

#include "diloco/base/errors.h"

namespace diloco::zmq_detail {
namespace {

// Version, request id, domain, address, routing id, mechanism, and for CURVE the key. libzmq alone asks.
struct Question {
  std::vector<std::string> parts;
  const std::string& id() const { return parts.at(1); }
  const std::string& address() const { return parts.at(3); }
  std::string key() const {
    std::array<char, 41> text{};
    const bool curve = parts.size() == 7 && parts[5] == "CURVE" && parts[6].size() == 32;
    if (curve) zmq_z85_encode(text.data(), reinterpret_cast<const std::uint8_t*>(parts[6].data()), parts[6].size());
    return text.data();
  }
};

bool receive(void* socket, Question& out) {
  out.parts.clear();
  for (bool more = true; more;) {
    Message part;
    if (!part.receive(socket)) return false;
    const auto bytes = part.bytes();
    out.parts.emplace_back(reinterpret_cast<const char*>(bytes.data()), bytes.size());
    more = part.more();
  }
  return true;
}

void reply(void* socket, const std::string& id, const char* status, const std::string& user) {
  const std::array<std::string, 6> parts = {"1.0", id, status, "", user, ""};
  for (std::size_t i = 0; i < parts.size(); ++i) {
    zmq_send(socket, parts[i].data(), parts[i].size(), ZMQ_DONTWAIT | (i + 1 < parts.size() ? ZMQ_SNDMORE : 0));
  }
}

}  // namespace

ZapHandler::ZapHandler(Context& context, AllowList allowed) : socket_(context, ZMQ_REP), allowed_(std::move(allowed)) {
  socket_.set(ZMQ_LINGER, 0);
  if (zmq_bind(socket_.get(), "inproc://zeromq.zap.01") != 0) throw TransportError("cannot check keys: " + error_text());
}

const AllowList& ZapHandler::allowed(const Say& say) {
  if (const std::string trouble = allowed_.refresh(); !trouble.empty()) {
    say("the changed allow-list cannot be used, so the previous one still applies: " + trouble);
  }
  return allowed_;
}

void ZapHandler::answer(const Say& say) {
  for (Question question; receive(socket_.get(), question);) {
    const std::string key = question.key();
    const bool known = allowed(say).ids_of(key) != nullptr;
    reply(socket_.get(), question.id(), known ? "200" : "400", known ? key : "");
    if (known) continue;
    say("rejected a connection from " + question.address() + ": its key is not on the allow-list, as after a revocation. If you want " +
        "to admit it, add the line `" + key + " LEARNER_ID`, or in a launch invite its site again");
  }
}

}  // namespace diloco::zmq_detail
