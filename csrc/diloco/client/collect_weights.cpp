#include "diloco/client/collect_weights.h"

#include <algorithm>

#include <fmt/format.h>
#include <nlohmann/json.hpp>

#include "diloco/base/errors.h"
#include "diloco/core/retired_rows.h"
#include "diloco/storage/state_directory.h"

namespace diloco {
namespace {

// A learner that is in the snapshot counts as far as it is merged. It counts the rest again when it restores its unmerged updates.
TrainedTable trained_at_cut(const Buffer& rows, const nlohmann::json& learners, const std::vector<Begin>& begins) {
  const auto* text = reinterpret_cast<const char*>(rows.data());
  TrainedTable trained;
  for (const auto& row : nlohmann::json::parse(text, text + rows.size())) trained[row.at(0).get<Incarnation>()] = {row.at(1), row.at(2)};
  for (const auto& one : learners) trained[one.at("incarnation").get<Incarnation>()] = {one.at("learner"), 0};
  for (const Begin& begin : begins) {
    for (const auto& [incarnation, to] : begin.merged) {
      if (const auto row = trained.find(incarnation); row != trained.end()) row->second.tokens = std::max(row->second.tokens, to);
    }
  }
  return trained;
}

// Each shard retires incarnations by itself. Those that the first one has retired would count twice if another's fragment named them.
void drop_retired(const TrainedTable& trained, std::vector<Begin>& begins) {
  if (std::ranges::none_of(trained, is_retired_row, &TrainedTable::value_type::first)) return;
  for (Begin& begin : begins) std::erase_if(begin.merged, [&](const auto& row) { return !trained.contains(row.first); });
}

// Returns how far all fragments have merged the incarnation.
std::uint64_t merged_in_all(const std::vector<Begin>& begins, Incarnation incarnation) {
  const auto merged_to = [incarnation](const Begin& begin) -> std::uint64_t {
    const auto found = std::ranges::find(begin.merged, incarnation, &MergedTable::value_type::first);
    return found == begin.merged.end() ? 0 : found->second;
  };
  return merged_to(*std::ranges::min_element(begins, {}, merged_to));
}

}  // namespace

void collect_weights(std::uint32_t shards, const ReadObject& read, const std::string& contents, const std::string& folder,
                     const std::function<void(const MergedTable&)>& stored) {
  const auto decoded = [&](std::uint32_t shard, auto decode, const std::string& name) {
    std::string why;
    auto message = decode(read(shard, name)->bytes(), &why);
    if (!message) throw TransportError(fmt::format("the snapshot's object '{}' cannot be read: {}", name, why));
    return *std::move(message);
  };
  const auto cut = nlohmann::json::parse(contents);
  const Welcome run = decoded(0, decode_welcome, "run");
  check_plan(run.plan, run.layout, shards);
  auto model = std::make_shared<RunModel>(RunModel{run.layout, with_shards(run.plan, 1), {}});
  for (const auto& extent : cut.at("extents")) model->extents.push_back({extent.at(0), extent.at(1)});
  const Settings settings = Settings::from_map(run.settings);

  std::vector<Begin> begins(run.plan.size());
  for (FragmentId p = 0; p < run.plan.size(); ++p) {
    begins[p] = decoded(run.plan.fragments[p].shard, decode_begin, fmt::format("begin/{}", p));
  }
  const TrainedTable trained = trained_at_cut(*read(0, "trained"), cut.at("learners"), begins);
  drop_retired(trained, begins);

  Disk disk;
  StateDirectory directory(folder, settings, disk);
  const auto records = read(0, "data");
  const std::string text(reinterpret_cast<const char*>(records->data()), records->size());
  directory.set_data(shards > 1 ? with_merges_elsewhere(text, [&](Incarnation one) { return merged_in_all(begins, one); }) : text);
  for (FragmentId p = 0; p < run.plan.size(); ++p) {
    const std::uint32_t shard = run.plan.fragments[p].shard;
    const Begin& begin = begins[p];
    auto state = std::make_shared<FragmentState>();
    state->version = begin.base;
    state->outer_steps = cut.at("outer_steps").at(p);
    state->theta = read(shard, fmt::format("theta/{}", p));
    if (auto outer = read(shard, fmt::format("outer/{}", p)); outer->size() > 0) state->outer_state = std::move(outer);
    directory.save(model, p, {std::move(state), begin.merged, begin.clock, begin.round, trained});
    stored(begin.merged);
  }
}

}  // namespace diloco
