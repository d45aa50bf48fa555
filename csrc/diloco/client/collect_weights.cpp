#include "diloco/client/collect_weights.h"

#include <fmt/format.h>
#include <nlohmann/json.hpp>

#include "diloco/base/errors.h"
#include "diloco/storage/state_directory.h"

namespace diloco {

void collect_weights(ParcelLine& line, const std::string& contents, const std::string& folder,
                     const std::function<void(const MergedTable&)>& stored) {
  const auto decoded = [&](auto decode, const std::string& name) {
    std::string why;
    auto message = decode(line.read(name)->bytes(), &why);
    if (!message) throw TransportError(fmt::format("the syncer's parcel '{}' cannot be read: {}", name, why));
    return *std::move(message);
  };
  const auto cut = nlohmann::json::parse(contents);
  const Welcome run = decoded(decode_welcome, "run");
  auto model = std::make_shared<RunModel>(RunModel{run.layout, run.plan, {}});
  for (const auto& extent : cut.at("extents")) model->extents.push_back({extent.at(0), extent.at(1)});
  Settings settings;
  for (const auto& [name, value] : run.settings) settings.set(name, value);

  Disk disk;
  StateDirectory directory(folder, settings, disk);
  for (FragmentId p = 0; p < run.plan.size(); ++p) {
    const Begin begin = decoded(decode_begin, fmt::format("begin {}", p));
    auto state = std::make_shared<FragmentState>();
    state->version = begin.base;
    state->outer_steps = cut.at("outer_steps").at(p);
    state->theta = line.read(fmt::format("theta {}", p));
    if (auto outer = line.read(fmt::format("outer {}", p)); outer->size() > 0) state->outer_state = std::move(outer);
    directory.save(model, p, {std::move(state), begin.merged, begin.clock, begin.round});
    stored(begin.merged);
  }
}

}  // namespace diloco
