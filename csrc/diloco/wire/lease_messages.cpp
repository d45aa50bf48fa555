#include "diloco/wire/lease_messages.h"

#include "diloco/wire/fields.h"

namespace diloco {

using namespace wire_detail;

namespace {

constexpr std::size_t kLongestLeaseText = 128;
constexpr std::uint64_t kLargestLease = std::uint64_t{1} << 32;

SpanEdges read_spans(const Map& map, const char* key, std::size_t most) {
  if (const std::size_t count = map.list(key).size(); count % 2 != 0 || count > 2 * most) {
    throw Refused(map.name(key) + " has " + std::to_string(count) + " numbers; expected at most " + std::to_string(most) + " pairs");
  }
  SpanEdges edges;
  map.each(key, [&](const Value& edge, const std::string& what) { edges.push_back(as_uint(edge, what, kLastPosition)); });
  if (!std::ranges::is_sorted(edges)) throw Refused(map.name(key) + " must be in rising order");
  return edges;
}

}  // namespace

std::string encode(const Lease& m) {
  return pack({{"name", m.name},
               {"samples", m.dataset.samples},
               {"order", m.dataset.order},
               {"tokens", m.tokens},
               {"want", m.want},
               {"connected", m.connected},
               {"read", m.read},
               {"own", m.own},
               {"held", m.held}});
}

std::optional<Lease> decode_lease(Bytes bytes, std::string* why) {
  return decode_map<Lease>(bytes, why, "LEASE", [](const Map& map, Lease& m) {
    m.name = map.text("name", kLongestLeaseText);
    m.dataset = {map.uint("samples", kLastPosition), map.text("order", kLongestLeaseText)};
    if (m.dataset.samples == 0) throw Refused("samples is 0");
    m.tokens = map.number("tokens");
    m.want = map.uint("want", kLargestLease);
    m.connected = map.u32("connected");
    m.read = read_spans(map, "read", kMostReadSpans);
    m.own = read_spans(map, "own", kMostReadSpans);
    m.held = read_spans(map, "held", kMostHeldSpans);
  });
}

std::string encode(const LeaseGrant& m) {
  return pack({{"outcome", static_cast<std::uint64_t>(m.outcome)},
               {"why", m.why},
               {"granted", m.granted},
               {"read", m.read},
               {"taken", m.taken},
               {"learners", m.learners},
               {"connected", m.connected},
               {"waits", m.waits},
               {"overrules", m.overrules}});
}

std::optional<LeaseGrant> decode_lease_grant(Bytes bytes, std::string* why) {
  return decode_map<LeaseGrant>(bytes, why, "LEASE_REPLY", [](const Map& map, LeaseGrant& m) {
    m.outcome = map.choice("outcome", LeaseGrant::Outcome::kNotConnected);
    m.why = map.text("why", kMaxLong, true);
    m.granted = read_spans(map, "granted", kMostHeldSpans);
    m.read = read_spans(map, "read", kMostReadSpans);
    m.taken = read_spans(map, "taken", kMostReadSpans);
    map.each("learners", [&](const Value& id, const std::string& what) { m.learners.push_back(as_text(id, what, kMaxLearnerId)); });
    m.connected = map.u32("connected");
    m.waits = map.boolean("waits");
    m.overrules = map.boolean("overrules");
  });
}

}  // namespace diloco
