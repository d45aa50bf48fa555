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

json marks_to_json(const std::vector<Mark>& marks) {
  json rows = json::array();
  for (const Mark& mark : marks) rows.push_back({mark.at, mark.epoch, mark.taken, mark.state, mark.name});
  return rows;
}

std::vector<Mark> read_marks(const Map& map) {
  if (map.list("marks").size() > kMostMarks) throw Refused("marks has more than " + std::to_string(kMostMarks) + " entries");
  std::vector<Mark> marks;
  map.each("marks", [&](const Value& value, const std::string& what) {
    const auto row = as_tuple(value, what, 5, "[at, epoch, taken, state, name]");
    marks.push_back({as_uint(row[0], what), as_uint(row[1], what, kLastPosition), as_uint(row[2], what, kLastPosition),
                     as_text(row[3], what, kLongestState), as_text(row[4], what, kMaxLearnerId)});
  });
  return marks;
}

json batches_to_json(const std::vector<Batch>& batches) {
  json rows = json::array();
  for (const Batch& one : batches)
    rows.push_back({{"id", one.id}, {"token", one.token}, {"read", one.read}, {"marks", marks_to_json(one.marks)}});
  return rows;
}

std::vector<Batch> read_batches(const Map& map) {
  if (map.list("batches").size() > kMostBatches) throw Refused("batches has more than " + std::to_string(kMostBatches) + " entries");
  std::vector<Batch> batches;
  map.each("batches", [&](const Value& value, const std::string& what) {
    const Map one(value, what);
    batches.push_back({one.uint("id"), one.uint("token"), read_spans(one, "read", kMostReadSpans), read_marks(one)});
  });
  return batches;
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
               {"held", m.held},
               {"kind", static_cast<std::uint64_t>(m.dataset.kind)},
               {"digests", m.digests},
               {"from", m.from},
               {"share", m.share},
               {"batches", batches_to_json(m.batches)},
               {"recalls", m.recalls},
               {"after", m.after},
               {"rewinds", m.rewinds},
               {"file", m.file},
               {"tolerant", m.tolerant}});
}

std::optional<Lease> decode_lease(Bytes bytes, std::string* why) {
  return decode_map<Lease>(bytes, why, "LEASE", [](const Map& map, Lease& m) {
    m.name = map.text("name", kLongestLeaseText);
    m.dataset = {map.uint("samples", kLastPosition), map.text("order", kLongestLeaseText), map.choice("kind", DatasetKind::kSequence)};
    if (m.dataset.samples == 0) throw Refused("samples is 0");
    m.tokens = map.number("tokens");
    m.want = map.uint("want", kLargestLease);
    m.connected = map.u32("connected");
    m.read = read_spans(map, "read", kMostReadSpans);
    m.own = read_spans(map, "own", kMostReadSpans);
    m.held = read_spans(map, "held", kMostHeldSpans);
    m.digests = read_uints(map, "digests");
    if (m.digests.size() > kDigestedSamples * kMostDigestedFields) throw Refused("digests has too many fields");
    m.from = map.uint("from", kLastPosition / 2);
    m.share = map.uint("share");
    if (m.share != 0 && index_of_share(m.share) >= shares_of(m.share)) throw Refused("share must have an index below its count");
    m.batches = read_batches(map);
    m.after = map.uint("after");
    m.rewinds = map.uint("rewinds");
    m.file = map.text("file", kMaxLearnerId);
    m.tolerant = map.boolean("tolerant");
    m.recalls = map.boolean("recalls");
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
               {"overrules", m.overrules},
               {"lost", m.lost},
               {"marks", marks_to_json(m.marks)},
               {"sync_every", m.sync_every},
               {"other_data", m.other_data},
               {"known", m.known},
               {"merged", m.merged},
               {"heard", m.heard},
               {"settled", m.settled},
               {"rewinds", m.rewinds}});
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
    m.lost = read_spans(map, "lost", kMostHeldSpans);
    m.marks = read_marks(map);
    m.sync_every = map.uint("sync_every");
    m.other_data = map.boolean("other_data");
    m.known = map.boolean("known");
    m.merged = read_spans(map, "merged", kMostReadSpans);
    m.heard = map.uint("heard");
    m.settled = map.uint("settled");
    m.rewinds = map.uint("rewinds");
  });
}

}  // namespace diloco
