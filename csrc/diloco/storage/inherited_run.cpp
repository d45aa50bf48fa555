#include "diloco/storage/inherited_run.h"

#include <algorithm>
#include <memory>
#include <utility>

#include "diloco/base/errors.h"
#include "diloco/base/run_settings.h"
#include "diloco/core/retired_rows.h"
#include "diloco/outer/outer.h"
#include "diloco/rule/scope.h"
#include "diloco/storage/shard_folders.h"
#include "diloco/storage/state_directory.h"

namespace diloco {
namespace {

std::shared_ptr<const FragmentState> kept_fragment(const RunModel& model, FragmentId p, Version version, const Settings& settings,
                                                   const ValuesOf& values_of) {
  const Fragment& fragment = model.plan.fragments[p];
  auto weights = std::make_shared<FragmentState>();
  weights->version = version;
  weights->theta = Buffer::make(fragment.numel * sizeof(float));
  float* next = weights->theta->f32();
  for (const std::uint32_t tensor : fragment.tensors) {
    const TensorSpec& spec = model.layout.tensors[tensor];
    const auto rows = fragment.rows_of(tensor);
    next = std::ranges::copy(values_of(spec).subspan(first_element(spec, rows), numel_of(spec, rows)), next).out;
  }
  if (const auto floats = outer_state_floats(outer_options(settings))) weights->outer_state = Buffer::make(floats * weights->theta->size());
  return weights;
}

}  // namespace

std::string outline_of(const Welcome& run) {
  RunModel model{run.layout, with_shards(run.plan, 1), {}};
  for (const std::uint32_t tensors : run.grown_from) model.extents.push_back({tensors, fragments_within(run.plan, tensors)});
  model.extents.push_back({run.layout.tensors.size(), run.plan.size()});
  Manifest manifest;
  manifest.model = std::move(model);
  manifest.fragments.resize(run.plan.size());
  return encode_manifest(manifest);
}

RunModel model_in(const std::string& outline) {
  Manifest manifest = decode_manifest(outline);
  if (!manifest.model) throw StorageError("expected the outline of a model, got a manifest without one");
  return *std::move(manifest.model);
}

void store_inherited(const std::string& directory, const InheritedRun& run, const ValuesOf& values_of) {
  const Settings settings = Settings::from_map(run.settings);
  const auto model = std::make_shared<const RunModel>(run.model);
  TrainedTable trained;  // No earlier incarnation can return, so all of them are retired.
  Incarnation row = kRetiredRow;
  for (const auto& [learner, tokens] : run.trained) trained[++row] = {learner, tokens};

  Disk disk;
  StateDirectory state(directory, settings, disk);
  state.set_data(run.data);
  for (FragmentId p = 0; p < model->plan.size(); ++p) {
    state.save(model, p, {kept_fragment(*model, p, run.versions.at(p), settings, values_of), {}, run.clock, 0, trained});
  }
}

void store_lost_shard(const std::string& directory, Shard shard, const std::vector<Version>& versions, const ValuesOf& values_of) {
  const auto of_first = [](const RunModel& model) {
    return static_cast<FragmentId>(std::ranges::find(model.plan.fragments, 0U, &Fragment::shard) - model.plan.fragments.begin());
  };
  const auto first =
      read_state(shard_folder(directory, {0, shard.count}), [&](const RunModel& model, FragmentId p) { return p == of_first(model); });
  if (!first || !first->run || first->run->model.plan.size() != versions.size() || !first->run->fragments.at(of_first(first->run->model))) {
    throw StorageError("expected that shard 0 has stored the model of the kept weights");
  }
  const Settings settings = Settings::from_map(first->manifest.settings);
  const auto model = std::make_shared<const RunModel>(first->run->model);
  SavedFragment saved = *first->run->fragments[of_first(*model)];

  Disk disk;
  StateDirectory state(shard_folder(directory, shard), settings, disk);
  for (FragmentId p = 0; p < model->plan.size(); ++p) {
    if (model->plan.fragments[p].shard != shard.index) continue;
    saved.state = kept_fragment(*model, p, versions[p], settings, values_of);
    state.save(model, p, saved);
  }
}

std::map<std::string, std::string> chosen_settings(const std::map<std::string, std::string>& all, const std::set<std::string>& fitted) {
  Settings run = Settings::from_map(migrated_settings(all));
  run.given.clear();
  std::map<std::string, std::string> chosen = {{"preset", run.get("preset")}};
  const Settings of_preset = Settings::from_map(chosen);
  for (const auto& [name, value] : run.to_map()) {
    if (rule::is_fitted(run, name) ? !migrated_fitted(fitted).contains(name) : value != of_preset.get(name)) chosen[name] = value;
  }
  return chosen;
}

}  // namespace diloco
