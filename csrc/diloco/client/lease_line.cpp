#include "diloco/client/lease_line.h"

#include "diloco/base/errors.h"

namespace diloco {

LeaseLine::LeaseLine(const std::string& endpoint, Seconds patience_s, const KeyFiles& keys, Incarnation learner)
    : line_(endpoint, monotonic_now() + patience_s, keys), learner_(learner) {}

void LeaseLine::ask(const Lease& request) { line_.send(Header{.type = MessageType::kLease, .incarnation = learner_}, encode(request)); }

std::optional<LeaseGrant> LeaseLine::reply(Seconds wait_s) {
  const auto frame = line_.next({MessageType::kLeaseReply}, monotonic_now() + wait_s);
  if (!frame) return std::nullopt;
  std::string why;
  auto grant = decode_lease_grant(frame->payload, &why);
  if (!grant) throw TransportError(why);
  if (grant->outcome == LeaseGrant::Outcome::kNotConnected) throw TransportError(grant->why);
  return grant;
}

}  // namespace diloco
