#include "diloco/client/collect_weights.h"

#include <fmt/format.h>
#include <nlohmann/json.hpp>

#include "diloco/base/errors.h"
#include "diloco/storage/state_directory.h"

namespace diloco {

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

  Disk disk;
  StateDirectory directory(folder, settings, disk);
  for (FragmentId p = 0; p < run.plan.size(); ++p) {
    ParcelLine& line = *shards[run.plan.fragments[p].shard];
    const Begin begin = decoded(line, decode_begin, fmt::format("begin {}", p));
    auto state = std::make_shared<FragmentState>();
    state->version = begin.base;
    state->outer_steps = cut.at("outer_steps").at(p);
    state->theta = line.read(fmt::format("theta {}", p), while_waiting);
    if (auto outer = line.read(fmt::format("outer {}", p), while_waiting); outer->size() > 0) state->outer_state = std::move(outer);
    directory.save(model, p, {std::move(state), begin.merged, begin.clock, begin.round});
    stored(begin.merged);
  }
}

}  // namespace diloco
