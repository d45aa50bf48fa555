#include "diloco/client/status_query.h"

#include <algorithm>
#include <random>

#include <fmt/format.h>

#include "diloco/base/clock.h"
#include "diloco/base/codes.h"
#include "diloco/base/errors.h"
#include "diloco/client/link_probe.h"
#include "diloco/client/monitor_line.h"
#include "diloco/codec/entropy.h"

namespace diloco {
namespace {

// A syncer of another protocol hangs up on everything but a HELLO.
void throw_if_other_protocol(const std::string& endpoint, TimePoint deadline, const KeyFiles& keys) {
  std::uint16_t protocol = 0;
  try {
    protocol = ask_protocol(endpoint, deadline - monotonic_now(), keys).protocol;
  } catch (const TransportError&) {
    return;
  }
  if (protocol == kProtocolVersion) return;
  throw TransportError(coded("other-protocol", fmt::format("expected a syncer of protocol {} at {}, got one of protocol {}; install the "
                                                           "same diloco version on both sides", kProtocolVersion, endpoint, protocol)));
}

std::string text_of_status(const InFrame& reply) {
  if (reply.header.codec != kPackedChunk) return {reinterpret_cast<const char*>(reply.payload.data()), reply.payload.size()};
  std::string text(std::min(reply.header.total, max_payload_bytes(MessageType::kStatusReply, 0)), '\0');
  if (unpack_chunk(reply.payload, std::as_writable_bytes(std::span(text)))) return text;
  throw TransportError(fmt::format("expected a packed status of {} bytes, got something else", text.size()));
}

// Sends a request without a body, and returns the unpacked body of the reply.
std::string query(const std::string& endpoint, const Header& request, MessageType answer, Seconds timeout, const KeyFiles& keys) {
  const TimePoint deadline = monotonic_now() + timeout;
  MonitorLine line(endpoint, deadline, keys);
  line.send(request);
  try {
    if (const auto reply = line.next({answer}, deadline)) return text_of_status(*reply);
  } catch (const TransportError&) {
    throw_if_other_protocol(line.endpoint(), deadline, keys);
    throw;
  }
  throw TransportError(fmt::format("no answer within {:g} s from {}; is a diloco syncer listening there?", timeout,
                                   line.endpoint()));
}

// Returns the text of the reply. `if_silent` completes the error for a missing one.
std::string command(const std::string& endpoint, MessageType type, std::string body, Seconds timeout, const KeyFiles& keys,
                    const std::string& if_silent) {
  const TimePoint deadline = monotonic_now() + timeout;
  MonitorLine line(endpoint, deadline, keys);
  line.send(Header{.type = type}, std::move(body));
  const auto answer = line.next({MessageType::kCtlReply, MessageType::kReject}, deadline);
  if (!answer) throw TransportError(fmt::format("no answer within {:g} s from {}{}", timeout, line.endpoint(), if_silent));
  std::string why;
  if (answer->header.type == MessageType::kReject) {
    const auto reject = decode_reject(answer->payload, &why);
    throw ConfigError(reject ? reject->text : why);
  }
  const auto reply = decode_ctl_reply(answer->payload, &why);
  if (!reply) throw TransportError(why);
  if (!reply->done) throw ConfigError(reply->text);
  return reply->text;
}

}  // namespace

std::string query_status(const std::string& endpoint, Seconds timeout, const KeyFiles& keys) {
  return query(endpoint, {.type = MessageType::kStatus, .codec = kPackedChunk}, MessageType::kStatusReply, timeout, keys);
}

std::pair<control::ShardState, std::size_t> query_state(const std::string& endpoint, bool in_detail, Seconds timeout,
                                                        const KeyFiles& keys) {
  const Header request{.type = MessageType::kState, .flags = in_detail ? kStateInDetail : std::uint8_t{0}};
  const std::string body = query(endpoint, request, MessageType::kStateReply, timeout, keys);
  std::string why;
  auto state = control::decode_shard_state(std::as_bytes(std::span(body)), &why);
  if (!state) throw TransportError(why);
  return {*std::move(state), body.size()};
}

void send_site_message(const std::string& endpoint, const control::SiteMessage& message, Seconds timeout, const KeyFiles& keys) {
  command(endpoint, MessageType::kSite, encode(message), timeout, keys, "");
}

std::string give_order(const std::string& endpoint, Ctl order, Seconds timeout, const KeyFiles& keys) {
  if (order.id.empty()) {
    std::random_device random;
    order.id = fmt::format("{:08x}{:08x}", random(), random());
  }
  return command(endpoint, MessageType::kCtl, encode(order), timeout, keys,
                 fmt::format(": the command may have been executed; repeat it with id {}, so that it runs only once", order.id));
}

}  // namespace diloco
