#include "diloco/storage/inherited_run.h"

#include <algorithm>
#include <memory>
#include <utility>

#include "diloco/base/errors.h"
#include "diloco/base/run_settings.h"
#include "diloco/core/retired_rows.h"
#include "diloco/core/syncer/token_fates.h"
#include "diloco/rule/scope.h"
#include "diloco/storage/shard_folders.h"
#include "diloco/storage/state_directory.h"

namespace diloco {
namespace {

std::shared_ptr<const FragmentState> kept_fragment(const RunModel& model, FragmentId p, Version version, const ValuesOf& values_of) {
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

void store_copy(const std::string& directory, const InheritedRun& run, const ValuesOf& values_of) {
  TrainedTable trained;  // No earlier incarnation can return, so all of them are retired.
  Incarnation row = kRetiredRow;
  for (const auto& [learner, tokens] : run.trained) trained[++row] = {learner, tokens};

  Manifest manifest;
  manifest.settings = Settings::from_map(run.settings).to_map();
  manifest.model = run.model;
  manifest.data = run.data;
  write_state(directory, std::move(manifest), [&](FragmentId p) {
    return SavedFragment{kept_fragment(run.model, p, run.versions.at(p), values_of), {}, run.clock, 0, trained};
  });
}

void store_lost_shard(const std::string& directory, Shard shard, const std::string& copy) {
  const auto of_first = [](const RunModel& model) {
    return static_cast<FragmentId>(std::ranges::find(model.plan.fragments, 0U, &Fragment::shard) - model.plan.fragments.begin());
  };
  const auto first =
      read_state(shard_folder(directory, {0, shard.count}), [&](const RunModel& model, FragmentId p) { return p == of_first(model); });
  if (!first || !first->run || !first->run->fragments.at(of_first(first->run->model))) {
    throw StorageError("expected that shard 0 has stored the model of the kept weights");
  }
  const Settings settings = Settings::from_map(first->manifest.settings);
  const auto model = std::make_shared<const RunModel>(first->run->model);
  SavedFragment saved = *first->run->fragments[of_first(*model)];

  Disk disk;
  StateDirectory state(shard_folder(directory, shard), settings, disk);
  // The shard's own records are from before it left, and would write off all later work. The copy has what was merged elsewhere.
  state.set_data(with_merges_elsewhere(first->manifest.data, [](Incarnation) { return syncer_core::TokenFates::kAll; }));
  for (FragmentId p = 0; p < model->plan.size(); ++p) {
    if (model->plan.fragments[p].shard != shard.index) continue;
    const auto kept = read_state(copy, [p](const RunModel&, FragmentId one) { return one == p; });
    if (!kept || !kept->run || kept->run->fragments.size() != model->plan.size() || !kept->run->fragments[p] ||
        kept->run->model.plan.fragments[p].numel != model->plan.fragments[p].numel) {
      throw StorageError("expected that '" + copy + "' has the weights of the model that shard 0 has stored");
    }
    saved.state = with_fresh_outer(*kept->run->fragments[p]->state, first->manifest.settings);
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
