#include "diloco/core/syncer/data_record.h"

#include <fmt/format.h>

#include <algorithm>
#include <array>
#include <nlohmann/json.hpp>

#include "diloco/base/errors.h"

namespace diloco::syncer_core {

namespace {

constexpr int kDataFormat = 1;
constexpr std::array<std::string_view, 3> kKindNames = {"indexed", "files", "sequence"};

std::pair<std::uint64_t, std::string> key_of_place(const Mark& mark) { return {mark.at, shares_of(mark.at) > 1 ? "" : mark.learner}; }

template <typename Marks>
void put_mark(Marks& marks, const typename Marks::key_type& key, Mark mark) {
  if (marks.size() >= kMostMarks && !marks.contains(key)) {
    marks.erase(std::ranges::min_element(marks, {}, [](const auto& one) { return std::pair(one.second.epoch, one.second.taken); }));
  }
  Mark& kept = marks[key];
  if (mark.state.empty()) mark.state = std::move(kept.state);
  kept = std::move(mark);
}

nlohmann::json marks_json(const auto& marks, bool with_states) {
  auto rows = nlohmann::json::array();
  for (const auto& [key, mark] : marks) rows.push_back({mark.at, mark.epoch, mark.taken, with_states ? mark.state : "", mark.learner});
  return rows;
}

Mark mark_in(const nlohmann::json& row) { return {row.at(0), row.at(1), row.at(2), row.at(3), row.at(4)}; }

DataRecord record_in(const nlohmann::json& row) {
  DataRecord record;
  const auto* kind = std::ranges::find(kKindNames, row.at("kind").get<std::string>());
  record.name = row.at("name");
  record.key = {row.at("size"), row.at("order"), static_cast<DatasetKind>(kind - kKindNames.begin())};
  if (kind == kKindNames.end() || record.key.samples == 0) throw ConfigError("a dataset has an unknown kind or no samples");
  row.at("digests").get_to(record.digests);
  record.leased = row.at("leased");
  record.local = row.at("local");
  record.read = ReadRecord(SampleSpans(row.at("read").get<SpanEdges>()));
  for (const auto& one : row.at("files")) record.files[mark_in(one).at] = mark_in(one);
  for (const auto& one : row.at("places")) record.places[key_of_place(mark_in(one))] = mark_in(one);
  return record;
}

}  // namespace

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

bool DataRecord::is_of(const Lease& request) const {
  return name == request.name && key == request.dataset && digests_agree(digests, request.digests);
}

bool DataRecord::is_begun() const { return !files.empty() || !places.empty() || !read.all().empty(); }

void DataRecord::take_marks(const Lease& report, const std::string& learner, bool room) {
  for (Mark mark : report.marks) {
    if (!room) mark.state.clear();
    if (report.share != 0 || key.kind != DatasetKind::kFiles) {
      mark.at = report.share;
      mark.learner = learner;
      put_mark(places, key_of_place(mark), mark);
    } else if (const auto kept = files.find(mark.at); kept == files.end() || kept->second.taken <= mark.taken) {
      put_mark(files, mark.at, mark);
    }
  }
  if (!files.empty()) std::erase_if(files, [done = read.all()](const auto& one) { return done.contains(one.first); });
}

std::size_t DataRecord::state_bytes() const {
  std::size_t bytes = 0;
  for (const auto& [file, mark] : files) bytes += mark.state.size();
  for (const auto& [share, mark] : places) bytes += mark.state.size();
  return bytes;
}

nlohmann::json DataRecord::to_json(bool with_states) const {
  return {{"name", name},
          {"kind", kKindNames.at(static_cast<std::size_t>(key.kind))},
          {"size", key.samples},
          {"order", key.order},
          {"digests", digests},
          {"leased", leased},
          {"local", local},
          {"read", read.all().edges()},
          {"files", marks_json(files, with_states)},
          {"places", marks_json(places, with_states)}};
}

std::string encode_data_records(const std::vector<const DataRecord*>& records) {
  if (records.empty()) return {};
  nlohmann::json all{{"format", kDataFormat}};
  for (const DataRecord* record : records) all["datasets"].push_back(record->to_json(true));
  return all.dump();
}

std::vector<DataRecord> decode_data_records(const std::string& text) {
  std::vector<DataRecord> records;
  if (text.empty()) return records;
  try {
    const auto all = nlohmann::json::parse(text);
    if (all.at("format") != kDataFormat) throw ConfigError(fmt::format("expected format {}, got {}", kDataFormat, all.at("format").dump()));
    for (const auto& row : all.at("datasets")) records.push_back(record_in(row));
  } catch (const std::exception& error) {
    throw ConfigError(
        fmt::format("the run's positions in its data cannot be read ({}); use the version of diloco that stored them", error.what()));
  }
  return records;
}

}  // namespace diloco::syncer_core
