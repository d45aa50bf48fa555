#include "diloco/client/fetch_line.h"

#include <fmt/format.h>

#include <string_view>
#include <utility>

#include "diloco/base/errors.h"
#include "diloco/codec/exponents.h"

namespace diloco {

FetchLine::FetchLine(const std::string& endpoint, Seconds timeout, const KeyFiles& keys)
    : timeout_(timeout), deadline_(monotonic_now() + timeout), line_(endpoint, deadline_, keys) {
  line_.send(fetch_header({.kind = FetchKind::kRun}));
  const InFrame reply = next();
  if (reply.payload.empty()) throw TransportError(fmt::format("{} has no weights yet: no learner has joined", endpoint));
  std::string why;
  auto run = decode_welcome(reply.payload, &why);
  if (!run) throw TransportError(fmt::format("{} describes its run in a way that cannot be read: {}", endpoint, why));
  run_ = *std::move(run);
}

void FetchLine::ask(const Fetch& piece) {
  open_.push_back(piece);
  line_.send(fetch_header(piece));
}

InFrame FetchLine::take() {
  Fetch asked = open_.at(0);
  open_.pop_front();
  InFrame reply = next();
  const Header& got = reply.header;
  const bool held = asked.kind == FetchKind::kHeld && FetchKind{got.flags} == FetchKind::kHeld;
  if (!held) asked.kind = FetchKind::kPiece;
  if (const auto plain = reply.payload.size() < asked.bytes() ? unpack_exponents(reply.payload, asked.width(), asked.count) : nullptr) {
    reply.payload = plain->bytes();
    reply.keep_alive = plain;
  }
  const Version version = last_ && last_->fragment == asked.fragment ? last_->version : got.version;
  if (std::string why; decode_fetch(got, &why) != asked || reply.payload.size() != (held ? 0 : asked.bytes()) || got.version != version) {
    throw TransportError(
        fmt::format("expected {} bytes from element {} of fragment {} in version {}, but {} sent {} from element {} of fragment {} in "
                    "version {}; install the same diloco version on both sides",
                    asked.bytes(), asked.first, asked.fragment, to_string(version), line_.endpoint(), reply.payload.size(), got.offset,
                    got.fragment, to_string(got.version)));
  }
  last_ = got;
  if (!held) line_.send(fetch_header({.kind = FetchKind::kReceipt}));
  return reply;
}

InFrame FetchLine::next() {
  auto reply = line_.next({MessageType::kFetchReply}, deadline_);
  if (!reply) {
    throw TransportError(
        fmt::format("{} has not sent the weights within {:g} s. The link is slow, other downloads came first, or it is still receiving its "
                    "first weights; give more time",
                    line_.endpoint(), timeout_));
  }
  if (FetchKind{reply->header.flags} == FetchKind::kRefused) {
    const std::string_view why(reinterpret_cast<const char*>(reply->payload.data()), reply->payload.size());
    throw TransportError(fmt::format("{} has ended the download: {}", line_.endpoint(), why));
  }
  return *std::move(reply);
}

}  // namespace diloco
