#include "diloco/wire/lease_messages.h"

#include "diloco/wire/fields.h"

namespace diloco {

using namespace wire_detail;

namespace {

constexpr std::size_t kLongestLeaseText = 128;
constexpr std::uint64_t kLargestLease = std::uint64_t{1} << 32;
constexpr std::uint64_t kMostConnected = std::numeric_limits<std::uint32_t>::max();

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

std::vector<Mark> read_marks(const Map& map, const char* key) {
  if (map.list(key).size() > kMostMarks) throw Refused("marks has more than " + std::to_string(kMostMarks) + " entries");
  std::vector<Mark> marks;
  map.each(key, [&](const Value& value, const std::string& what) {
    const auto row = as_tuple(value, what, 5, "[at, epoch, taken, state, name]");
    marks.push_back({as_uint(row[0], what), as_uint(row[1], what, kLastPosition), as_uint(row[2], what, kLastPosition),
                     as_text(row[3], what, kLongestState), as_text(row[4], what, kMaxLearnerId)});
  });
  return marks;
}

auto spans_form(std::size_t most) {
  return form([=](const Map& map, const char* key) { return read_spans(map, key, most); });
}

std::vector<std::string> read_learner_ids(const Map& map, const char* key) {
  std::vector<std::string> ids;
  map.each(key, [&](const Value& id, const std::string& what) { ids.push_back(as_text(id, what, kMaxLearnerId)); });
  return ids;
}

constexpr auto kBatchFields = [](auto& io, auto& batch) {
  io.field("id", batch.id);
  io.field("token", batch.token);
  io.field("read", batch.read, spans_form(kMostReadSpans));
  io.field("marks", batch.marks, form(marks_to_json, read_marks));
};

constexpr auto kLeaseFields = [](auto& io, auto& m) {
  io.field("name", m.name, text_form(kLongestLeaseText));
  io.field("samples", m.dataset.samples, uint_form(kLastPosition));
  io.field("order", m.dataset.order, text_form(kLongestLeaseText));
  io.field("kind", m.dataset.kind, enum_form(DatasetKind::kSequence));
  io.field("origin_samples", m.dataset.origin.samples, uint_form(kLastPosition));
  io.field("origin_progress", m.dataset.origin.progress);
  io.require(m.dataset.samples != 0, "samples is 0");
  io.field("tokens", m.tokens);
  io.field("want", m.want, uint_form(kLargestLease));
  io.field("connected", m.connected, uint_form(kMostConnected));
  io.field("read", m.read, spans_form(kMostReadSpans));
  io.field("own", m.own, spans_form(kMostReadSpans));
  io.field("held", m.held, spans_form(kMostHeldSpans));
  io.field("digests", m.digests);
  io.require(m.digests.size() <= kDigestedSamples * kMostDigestedFields, "digests has too many fields");
  io.field("from", m.from, uint_form(kLastPosition / 2));
  io.field("share", m.share);
  io.require(m.share == 0 || index_of_share(m.share) < shares_of(m.share), "share must have an index below its count");
  io.field("batches", m.batches, list_form<Batch>(kBatchFields, kMostBatches));
  io.field("after", m.after);
  io.field("rewinds", m.rewinds);
  io.field("file", m.file, text_form(kMaxLearnerId));
  io.field("recalls", m.recalls);
  io.field("unit", m.unit, uint_form(kLargestLease));
  io.field("phase", m.phase);
  io.require(m.phase < m.unit, "phase must be below unit");
  io.field("until", m.until, uint_form(kLastPosition));
  io.field("decree_version", m.decree.version);
  io.field("decree", m.decree.text, text_form(kLongestState));
};

constexpr auto kLeaseGrantFields = [](auto& io, auto& m) {
  io.field("outcome", m.outcome, enum_form(LeaseGrant::Outcome::kNotConnected));
  io.field("why", m.why, text_form(kMaxLong, true));
  io.field("granted", m.granted, spans_form(kMostHeldSpans));
  io.field("read", m.read, spans_form(kMostReadSpans));
  io.field("taken", m.taken, spans_form(kMostReadSpans));
  io.field("learners", m.learners, form(read_learner_ids));
  io.field("connected", m.connected, uint_form(kMostConnected));
  io.field("waits", m.waits);
  io.field("overrules", m.overrules);
  io.field("lost", m.lost, spans_form(kMostHeldSpans));
  io.field("marks", m.marks, form(marks_to_json, read_marks));
  io.field("sync_every", m.sync_every);
  io.field("other_data", m.other_data);
  io.field("known", m.known);
  io.field("merged", m.merged, spans_form(kMostReadSpans));
  io.field("heard", m.heard);
  io.field("settled", m.settled);
  io.field("rewinds", m.rewinds);
  io.field("decree_version", m.decree.version);
  io.field("decree", m.decree.text, text_form(kLongestState));
};

}  // namespace

std::string encode(const Lease& m) { return encode_fields(m, kLeaseFields); }
std::optional<Lease> decode_lease(Bytes bytes, std::string* why) { return decode_fields<Lease>(bytes, why, "LEASE", kLeaseFields); }

std::string encode(const LeaseGrant& m) { return encode_fields(m, kLeaseGrantFields); }
std::optional<LeaseGrant> decode_lease_grant(Bytes bytes, std::string* why) {
  return decode_fields<LeaseGrant>(bytes, why, "LEASE_REPLY", kLeaseGrantFields);
}

bool digests_agree(const SampleDigests& a, const SampleDigests& b) {
  if (a.empty() || b.empty()) return true;
  if (a.size() != b.size()) return false;
  for (std::size_t field = 0; field + kDigestedSamples <= a.size(); field += kDigestedSamples) {
    std::size_t differing = 0;
    for (std::size_t at = field; at < field + kDigestedSamples; ++at) differing += a[at] != 0 && b[at] != 0 && a[at] != b[at] ? 1 : 0;
    if (2 * differing >= kDigestedSamples) return false;
  }
  return true;
}

}  // namespace diloco
