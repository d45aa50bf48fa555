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

}  // namespace

void collect_weights(const std::vector<ParcelLine*>& shards, const std::string& contents, const std::string& folder,
                     const std::function<void(const MergedTable&)>& stored, const std::function<void()>& while_waiting) {
  const auto decoded = [&](ParcelLine& line, auto decode, const std::string& name) {
    std::string why;
    auto message = decode(line.read(name, while_waiting)->bytes(), &why);
    if (!message) throw TransportError(fmt::format("the syncer's state chunk '{}' cannot be read: {}", name, why));
    return *std::move(message);
  };
  const auto cut = nlohmann::json::parse(contents);
  const Welcome run = decoded(*shards.front(), decode_welcome, "run");
  check_plan(run.plan, run.layout, static_cast<std::uint32_t>(shards.size()));
  auto model = std::make_shared<RunModel>(RunModel{run.layout, with_shards(run.plan, 1), {}});
  for (const auto& extent : cut.at("extents")) model->extents.push_back({extent.at(0), extent.at(1)});
  const Settings settings = Settings::from_map(run.settings);

  std::vector<Begin> begins(run.plan.size());
  for (FragmentId p = 0; p < run.plan.size(); ++p) {
    begins[p] = decoded(*shards[run.plan.fragments[p].shard], decode_begin, fmt::format("begin {}", p));
  }
  TrainedTable trained;
  if (cut.contains("trained")) trained = trained_at_cut(*shards.front()->read("trained", while_waiting), cut.at("learners"), begins);
  drop_retired(trained, begins);

  // A shard discards a snapshot that nobody asks for, and the fragments of the others may take longer than it waits.
  constexpr Seconds kRemindS = 15.0;
  TimePoint reminded = monotonic_now();
  const auto read_large = [&](ParcelLine& line, const std::string& name) {
    return line.read(name, [&] {
      while_waiting();
      if (monotonic_now() < reminded + kRemindS) return;
      for (ParcelLine* other : shards) {
        if (other != &line) other->read("run", while_waiting);
      }
      reminded = monotonic_now();
    });
  };

  Disk disk;
  StateDirectory directory(folder, settings, disk);
  const auto records = shards.front()->read("data", while_waiting);
  directory.set_data({reinterpret_cast<const char*>(records->data()), records->size()});
  for (FragmentId p = 0; p < run.plan.size(); ++p) {
    ParcelLine& line = *shards[run.plan.fragments[p].shard];
    const Begin& begin = begins[p];
    auto state = std::make_shared<FragmentState>();
    state->version = begin.base;
    state->outer_steps = cut.at("outer_steps").at(p);
    state->theta = read_large(line, fmt::format("theta {}", p));
    if (auto outer = read_large(line, fmt::format("outer {}", p)); outer->size() > 0) state->outer_state = std::move(outer);
    directory.save(model, p, {std::move(state), begin.merged, begin.clock, begin.round, trained});
    stored(begin.merged);
  }
}

}  // namespace diloco
