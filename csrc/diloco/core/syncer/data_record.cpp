#include "diloco/core/syncer/data_record.h"

#include <algorithm>
#include <array>
#include <nlohmann/json.hpp>
#include <ranges>
#include <regex>
#include <tuple>

#include "diloco/base/errors.h"

namespace diloco::syncer_core {

namespace {

constexpr std::array<std::string_view, 3> kKindNames = {"indexed", "files", "sequence"};

std::pair<std::uint64_t, std::string> key_of_place(const Mark& mark) { return {mark.at, shares_of(mark.at) > 1 ? "" : mark.name}; }

template <typename Marks>
void put_mark(Marks& marks, const typename Marks::key_type& key, Mark mark) {
  if (marks.size() >= kMostMarks && !marks.contains(key)) {
    marks.erase(std::ranges::min_element(marks, {}, [](const auto& one) { return std::pair(one.second.epoch, one.second.taken); }));
  }
  Mark& kept = marks[key];
  if (mark.state.empty()) mark.state = std::move(kept.state);
  kept = std::move(mark);
}

nlohmann::json marks_json(auto&& marks, bool with_states) {
  auto rows = nlohmann::json::array();
  for (const Mark& mark : marks) rows.push_back({mark.at, mark.epoch, mark.taken, with_states ? mark.state : "", mark.name});
  return rows;
}

Mark mark_in(const nlohmann::json& row) { return {row.at(0), row.at(1), row.at(2), row.at(3), row.at(4)}; }

nlohmann::json journal_json(const Journal& journal) {
  auto batches = nlohmann::json::array();
  for (const Batch& batch : journal.batches) batches.push_back({batch.id, batch.token, batch.read, marks_json(batch.marks, true)});
  return {{"incarnation", journal.incarnation},
          {"learner", journal.learner},
          {"share", journal.share},
          {"invited", journal.invited},
          {"heard", journal.heard},
          {"rewinds", journal.rewinds},
          {"batches", batches}};
}

void read_journal(const nlohmann::json& row, DataRecord& record) {
  Journal& journal = record.journal_of(row.at("incarnation"), row.at("learner"), row.at("share"), row.at("invited"));
  journal.heard = row.at("heard");
  journal.rewinds = row.at("rewinds");
  for (const auto& one : row.at("batches")) {
    Batch& batch = journal.batches.emplace_back(Batch{one.at(0), one.at(1), one.at(2).get<SpanEdges>()});
    for (const auto& mark : one.at(3)) batch.marks.push_back(mark_in(mark));
  }
}

// Earlier releases stored the origin as the end of the text `order`.
void move_origin_out_of_order(DatasetKey& key) {
  static const std::regex kPhrase(R"((.*), after (\d+) samples and ([\d.]+) of the schedule)");
  const std::string order = key.order;
  if (std::smatch found; std::regex_match(order, found, kPhrase)) {
    key.order = found[1];
    key.origin = {std::stoull(found[2]), nlohmann::json::parse(found[3].str())};
  }
}

}  // namespace

DataRecord DataRecord::from_json(const nlohmann::json& row) {
  DataRecord record;
  const auto* kind = std::ranges::find(kKindNames, row.at("kind").get<std::string>());
  record.name = row.at("name");
  record.key = {row.at("size"), row.at("order"), static_cast<DatasetKind>(kind - kKindNames.begin())};
  if (kind == kKindNames.end() || record.key.samples == 0) throw ConfigError("a dataset has an unknown kind or no samples");
  if (row.contains("origin")) {
    record.key.origin = {row.at("origin").at("samples"), row.at("origin").at("progress")};
  } else {
    move_origin_out_of_order(record.key);
  }
  row.at("digests").get_to(record.digests);
  record.leased = row.at("leased");
  record.local = row.at("local");
  record.read = ReadRecord(SampleSpans(row.at("read").get<SpanEdges>()));
  for (const auto& one : row.at("files")) record.files[mark_in(one).at] = mark_in(one);
  for (const auto& one : row.at("places")) record.places[key_of_place(mark_in(one))] = mark_in(one);
  record.trained = true;
  const auto list = [&](const char* field) { return row.value(field, nlohmann::json::array()); };  // Version 0.3 lacks these.
  for (const auto& one : list("invited_places")) record.invited_places[{mark_in(one).at, mark_in(one).name}] = mark_in(one);
  list("file_names").get_to(record.file_names);
  for (const auto& one : list("journals")) read_journal(one, record);
  if (row.contains("decree")) record.decree = {row.at("decree").at(0), row.at("decree").at(1)};
  return record;
}

bool DataRecord::is_of(const Lease& request) const {
  return name == request.name && key == request.dataset && digests_agree(digests, request.digests);
}

Journal& DataRecord::journal_of(Incarnation incarnation, const std::string& learner, std::uint64_t share, bool invited) {
  const auto found =
      std::ranges::find_if(journals, [&](const Journal& one) { return one.incarnation == incarnation && one.share == share; });
  if (found != journals.end()) return *found;
  return journals.emplace_back(Journal{incarnation, learner, share, invited, share != 0 || key.kind == DatasetKind::kFiles});
}

void DataRecord::add(const Batch& batch, const Journal& journal) {
  constexpr std::size_t kMostFileNames = 1 << 16;
  if (journal.share == 0) read.add(SampleSpans(batch.read));
  if (journal.share != 0 || key.kind != DatasetKind::kFiles) {
    for (Mark mark : batch.marks) {
      mark.at = journal.share;
      mark.name = journal.learner;
      put_mark(journal.invited ? invited_places : places, journal.invited ? std::pair(mark.at, mark.name) : key_of_place(mark), mark);
    }
    return;
  }
  for (const Mark& mark : batch.marks) {
    if (!mark.name.empty()) file_names[mark.at] = mark.name;
    if (const auto kept = files.find(mark.at); kept == files.end() || kept->second.taken <= mark.taken) put_mark(files, mark.at, mark);
  }
  const SampleSpans done = read.all();
  std::erase_if(files, [&](const auto& one) { return done.contains(one.first); });
  const std::uint64_t open_epoch = done.end_of(0) / key.samples;
  while (!file_names.empty() && (file_names.size() > kMostFileNames || (file_names.begin()->first / key.samples) + 1 < open_epoch)) {
    file_names.erase(file_names.begin());
  }
}

DataRecord::Places DataRecord::places_for(const std::string& learner) const {
  Places chosen = places;
  const auto rank = [&](const Mark& mark, bool is_local) { return std::tuple(is_local || mark.name == learner, mark.epoch, mark.taken); };
  for (const auto& [ignored, mark] : invited_places) {
    const auto place = key_of_place(mark);
    const auto [kept, is_new] = chosen.emplace(place, mark);
    if (!is_new && rank(mark, false) > rank(kept->second, places.contains(place))) kept->second = mark;
  }
  return chosen;
}

std::optional<Mark> DataRecord::mark_of_file(const std::string& file) const {
  const SampleSpans done = read.all();
  const std::uint64_t epoch = done.end_of(0) / key.samples;
  if (epoch > 0 && done.samples() == epoch * key.samples) return std::nullopt;
  std::map<std::uint64_t, std::uint64_t> by_epoch;
  for (const auto& [position, known] : file_names) {
    if (known == file && !by_epoch.emplace(position / key.samples, position).second) return std::nullopt;  // Two files look the same.
  }
  if (by_epoch.empty()) return std::nullopt;
  Mark mark;
  if (const auto position = by_epoch.find(epoch); position != by_epoch.end()) {
    if (const auto begun = files.find(position->second); begun != files.end()) mark = begun->second;
    if (done.contains(position->second)) mark.taken = kLastPosition;
  }
  mark.epoch = epoch;
  return mark;
}

std::size_t DataRecord::bytes() const {
  std::size_t sum = decree.text.size();
  for (const auto& [file, mark] : files) sum += mark.state.size();
  for (const auto& [share, mark] : places) sum += mark.state.size();
  for (const auto& [share, mark] : invited_places) sum += mark.state.size();
  for (const Journal& journal : journals) sum += journal.bytes();
  return sum;
}

nlohmann::json DataRecord::to_json(bool whole) const {
  const Places shown = whole ? places : places_for("");
  nlohmann::json row = {{"name", name},
                        {"kind", kKindNames.at(static_cast<std::size_t>(key.kind))},
                        {"size", key.samples},
                        {"order", key.order},
                        {"origin", {{"samples", key.origin.samples}, {"progress", key.origin.progress}}},
                        {"digests", digests},
                        {"leased", leased},
                        {"local", local},
                        {"read", read.all().edges()},
                        {"files", marks_json(files | std::views::values, whole)},
                        {"places", marks_json(shown | std::views::values, whole)}};
  if (!whole) return row;
  row["invited_places"] = marks_json(invited_places | std::views::values, true);
  row["file_names"] = file_names;
  if (decree.version > 0) row["decree"] = {decree.version, decree.text};
  for (const Journal& journal : journals) row["journals"].push_back(journal_json(journal));
  return row;
}

}  // namespace diloco::syncer_core
