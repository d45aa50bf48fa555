#include "diloco/watch/notes.h"

#include <fmt/format.h>

#include <algorithm>
#include <cmath>
#include <nlohmann/json.hpp>

#include "diloco/base/amounts.h"
#include "diloco/fragment/layout.h"
#include "diloco/wire/lease_messages.h"

namespace diloco::watch {
namespace {

constexpr std::size_t kMostNotes = 8;
constexpr int kTellingReports = 5;

std::string part_text(double epochs) {
  return epochs <= 1.0 ? fmt::format("{:.1f}%", std::floor(1000 * epochs) / 10) : fmt::format("{:.2f} epochs", epochs);
}

std::string progress_in(const nlohmann::json& dataset) {
  const std::uint64_t size = dataset.at("size");
  const auto edges = dataset.at("read").get<SpanEdges>();
  std::uint64_t read = 0;
  for (std::size_t at = 0; at + 1 < edges.size(); at += 2) read += edges[at + 1] - edges[at];
  const auto part_of = [size](std::uint64_t count) { return static_cast<double>(count) / static_cast<double>(size); };
  const bool indexed = dataset.at("kind") == "indexed";
  if (size == kStepNumbers) return count_text(read, "step");
  if (read > 0 && indexed) return part_text(part_of(read));  // Its size counts batches if the script has a sampler of its own.
  if (read > 0 && dataset.at("kind") == "sequence") return count_text(read, "sample");
  if (read > 0 || !dataset.at("files").empty()) return fmt::format("{} of the {}", part_text(part_of(read)), count_text(size, "file"));

  std::map<std::uint64_t, std::pair<double, std::uint64_t>> by_count;  // The number of shares may have changed.
  for (const auto& mark : dataset.at("places")) {
    const std::uint64_t shares = std::max<std::uint64_t>(1, shares_of(mark.at(0)));
    by_count[shares].first += mark.at(1).get<double>() / static_cast<double>(shares);
    by_count[shares].second += mark.at(2).get<std::uint64_t>();
  }
  std::pair<double, std::uint64_t> furthest;
  for (const auto& [shares, progress] : by_count) furthest = std::max(furthest, progress);
  const auto [epochs, samples] = furthest;
  if (indexed) return part_text(epochs + part_of(samples));
  return (epochs > 0 ? fmt::format("{:.2f} epochs and ", epochs) : "") + count_text(samples, "sample");
}

}  // namespace

std::vector<std::string> data_notes(const std::string& records) {
  const auto datasets = nlohmann::json::parse(records);
  const auto has_samples = [](const nlohmann::json& one) { return one.at("size") != kStepNumbers; };
  std::vector<std::string> notes;
  for (std::size_t at = datasets.size() - std::min(datasets.size(), kMostNotes); at < datasets.size(); ++at) {
    const std::string name = datasets.at(at).at("name");
    const std::string which = std::ranges::count_if(datasets, has_samples) == 1 ? "its dataset" : fmt::format("dataset {}", at + 1);
    const std::string progress = progress_in(datasets.at(at));
    notes.push_back(datasets.at(at).at("size") == kStepNumbers
                        ? fmt::format("The run has made {}.", progress)
                        : fmt::format("The run has read {} of {}{}.", progress, which, name.empty() ? "" : " '" + name + "'"));
  }
  return notes;
}

void LearnerDifferences::update(const RunState& run) {
  std::erase_if(losses_, [&](const auto& one) { return !run.learners.contains(one.first) || !run.learners.at(one.first).trains(); });
  for (const auto& [id, row] : run.learners) {
    if (!row.trains() || !row.loss || !std::isfinite(*row.loss)) continue;
    Loss& loss = losses_[id];
    if (loss.reports > 0 && loss.last == *row.loss) continue;
    if (loss.reports > 0) loss.noise += (std::abs(*row.loss - loss.last) - loss.noise) / loss.reports;
    loss.reports = std::min(loss.reports + 1, kTellingReports);
    loss.mean += (*row.loss - loss.mean) / loss.reports;
    loss.last = *row.loss;
  }
}

std::vector<std::string> LearnerDifferences::notes(const RunState& run) const {
  std::map<std::string, std::map<std::string, std::vector<std::string>>> holders;
  for (const auto& [id, row] : run.learners) {
    if (!row.trains()) continue;
    for (const auto& [name, value] : row.script) holders[name][value].push_back(id);
  }
  std::vector<std::string> all = far_losses();
  for (const auto& [name, by_value] : holders) {
    if (by_value.size() < 2) continue;
    std::vector<std::string> parts;
    for (const auto& [value, ids] : by_value) parts.push_back(fmt::format("{} for {}", value, name_list(ids)));
    if (parts.size() > kMostNotes) parts.resize(kMostNotes), parts.back() = "and others";
    all.push_back(fmt::format("The learners differ in {}: {}.", name, fmt::join(parts, "; ")));
  }
  return all;
}

// The reference is the lower median, so of two learners the one with the higher loss is named.
std::vector<std::string> LearnerDifferences::far_losses() const {
  constexpr double kShare = 0.25, kNoises = 3.0;
  std::vector<std::pair<std::string, Loss>> known;
  std::ranges::copy_if(losses_, std::back_inserter(known), [](const auto& one) { return one.second.reports == kTellingReports; });
  std::ranges::sort(known, {}, [](const auto& one) { return one.second.mean; });
  std::vector<std::string> all;
  for (const auto& [id, loss] : known) {
    const Loss& usual = known[(known.size() - 1) / 2].second;
    const double tolerated = std::max({kShare * std::abs(usual.mean), kNoises * usual.noise, kNoises * loss.noise});
    if (std::abs(loss.mean - usual.mean) <= tolerated || all.size() == kMostNotes) continue;
    all.push_back(
        fmt::format("The loss of '{}' is {:.3g}, and that of the others is {:.3g}. Unless its data differ by design, check "
                    "its data and tokenizer.",
                    id, loss.mean, usual.mean));
  }
  return all;
}

}  // namespace diloco::watch
