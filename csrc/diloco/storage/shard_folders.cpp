#include "diloco/storage/shard_folders.h"

#include <fmt/format.h>

#include <algorithm>
#include <cstdio>
#include <deque>
#include <filesystem>
#include <nlohmann/json.hpp>
#include <utility>

#include "diloco/base/errors.h"
#include "diloco/core/retired_rows.h"

namespace diloco {
namespace {

struct Folder {
  Shard shard;
  std::string path;
  Manifest manifest;
  std::vector<bool> gives;  // by fragment

  Version newest(FragmentId p) const {
    return p < manifest.fragments.size() && !manifest.fragments[p].empty() ? manifest.fragments[p].front().version : Version{};
  }
  Version newest() const {
    Version version;
    for (FragmentId p = 0; p < manifest.fragments.size(); ++p) version = std::max(version, newest(p));
    return version;
  }
};

// The first weights of a shard that was started without its state do not replace trained ones.
bool is_newer(const Version& a, const Version& b) { return std::pair(a.n > 0, a) > std::pair(b.n > 0, b); }

// The folders that were written with another number of shards, the newest first. Only their manifests are read.
std::vector<Folder> other_folders(const std::string& directory, std::uint32_t count) {
  std::vector<Shard> shards = {{}};
  std::error_code none;
  for (const auto& entry : std::filesystem::directory_iterator(directory, none)) {
    Shard shard;
    const bool named = std::sscanf(entry.path().filename().c_str(), "shard-%u-of-%u", &shard.index, &shard.count) == 2;
    if (named && shard.count > 1 && entry.path().filename() == std::filesystem::path(shard_folder(directory, shard)).filename())
      shards.push_back(shard);
  }
  std::vector<Folder> folders;
  for (const Shard shard : shards) {
    const std::string path = shard_folder(directory, shard);
    if (shard.count == count) continue;
    if (auto state = read_state(path, [](const RunModel&, FragmentId) { return false; }))
      folders.push_back({shard, path, std::move(state->manifest), {}});
  }
  std::ranges::sort(folders,
                    [](const Folder& a, const Folder& b) { return std::pair(a.newest(), a.path) > std::pair(b.newest(), b.path); });
  return folders;
}

// The longest model, since a run may have grown after an older folder was written.
RunModel common_model(const std::vector<Folder>& folders, const SavedRun* own, const std::string& directory) {
  const RunModel* model = own ? &own->model : &*folders.front().manifest.model;
  for (const Folder& folder : folders) {
    if (!folder.manifest.model) continue;
    const RunModel& other = *folder.manifest.model;
    const std::uint32_t both = std::min(model->plan.size(), other.plan.size());
    const auto shared = [&](const RunModel& one) { return with_shards(first_of(one.plan, both), 1); };
    std::string difference = first_difference(shared(*model), model->layout, shared(other), other.layout);
    if (difference.empty() && model->plan.size() == other.plan.size()) difference = first_difference(other.layout, model->layout);
    if (!difference.empty()) {
      throw ConfigError(
          fmt::format("'{}' holds another model than the rest of '{}' ({}); move it away", folder.path, directory, difference));
    }
    if (other.plan.size() > model->plan.size()) model = &other;
  }
  RunModel common = *model;
  // The shards may have begun with different learners, and the fixed tensors of shard 0 count.
  const auto first = std::ranges::find_if(folders, [](const Folder& one) { return one.shard.index == 0 && one.manifest.model; });
  if (!own && first != folders.end()) common.layout.fixed = first->manifest.model->layout.fixed;
  return common;
}

// The first shard keeps the records of the data. `folders` has the newest first.
std::string newest_data(const std::vector<Folder>& folders, const SavedRun& own) {
  Version held;
  for (const auto& fragment : own.fragments) held = std::max(held, fragment ? fragment->state->version : Version{});
  const auto first = std::ranges::find_if(folders, [](const Folder& folder) { return folder.shard.index == 0; });
  return first != folders.end() && is_newer(first->newest(), held) ? first->manifest.data : own.data;
}

std::vector<Folder> all_folders(const std::string& directory) {
  std::error_code error;
  const std::filesystem::directory_iterator listing(directory, error);
  if (error && error != std::errc::no_such_file_or_directory) {
    throw StorageError(fmt::format("expected a state directory or a snapshot, and '{}' cannot be read: {}", directory, error.message()));
  }
  try {
    return other_folders(directory, 0);
  } catch (const ConfigError& newer_format) {
    throw StorageError(newer_format.what());
  }
}

std::uint64_t written_off_in(const std::string& data) {
  const auto record = nlohmann::json::parse(data, nullptr, false);
  const auto found = record.find("written_off");
  return found != record.end() && found->is_number_unsigned() ? found->get<std::uint64_t>() : 0;
}

DirectoryState state_of(const std::vector<Folder>& folders) {
  DirectoryState state;
  std::map<FragmentId, const Folder*> holders;
  for (const Folder& folder : folders) {
    if (folder.shard.count == folders.front().shard.count)
      state.ordered.insert(folder.manifest.ordered.begin(), folder.manifest.ordered.end());
    for (FragmentId p = 0; p < folder.manifest.fragments.size(); ++p) {
      if (is_newer(folder.newest(p), holders.contains(p) ? holders[p]->newest(p) : Version{})) holders[p] = &folder;
    }
  }
  std::deque<TrainedTable> read;
  std::vector<const TrainedTable*> tables;
  for (const auto& [p, folder] : holders) {
    state.steps[p] = folder->newest(p).n;
    tables.push_back(&read.emplace_back(read_trained(folder->path, folder->manifest.fragments[p].front())));
  }
  state.tokens = join_trained(tables).tokens;
  state.tokens -= std::min(state.tokens, written_off_in(newest_data(folders, {})));
  return state;
}

}  // namespace

std::string shard_folder(const std::string& directory, Shard shard) {
  return shard.count == 1 ? directory : fmt::format("{}/shard-{}-of-{}", directory, shard.index, shard.count);
}

bool is_hosted_elsewhere(const std::string& folder) {
  std::error_code none;
  return std::filesystem::exists(folder + "/hosted.json", none);
}

GatheredRun gather_run(const std::string& directory, Shard shard, std::shared_ptr<const SavedRun> own, const Settings* settings,
                       const Wanted& wanted) {
  std::vector<Folder> folders = other_folders(directory, shard.count);
  if (folders.empty() || folders.front().newest().none()) return {std::move(own), {}, {}, {}};
  auto run = std::make_shared<SavedRun>(own ? *own : SavedRun{});
  run->model = common_model(folders, own.get(), directory);
  run->model.plan = with_shards(run->model.plan, shard.count);
  run->fragments.resize(run->model.plan.size());
  for (Folder& folder : folders) {
    folder.gives.resize(run->fragments.size());
    run->epoch = std::max(run->epoch, folder.manifest.epoch);
  }
  run->data = newest_data(folders, *run);
  const Folder& last = folders.front();
  for (FragmentId p = 0; p < run->fragments.size(); ++p) {
    if (run->model.plan.fragments[p].shard != shard.index || (wanted && !wanted(run->model, p))) continue;
    const Version held = run->fragments[p] ? run->fragments[p]->state->version : Version{};
    if (p < last.manifest.fragments.size() && is_newer(last.newest(), held)) {
      const Shard keeper{last.manifest.model->plan.fragments[p].shard, last.shard.count};
      if (std::ranges::find(folders, keeper, &Folder::shard) == folders.end()) {
        throw StorageError(
            fmt::format("fragment {} was last stored in '{}', which is missing; copy that folder from the machine of shard {}", p,
                        shard_folder(directory, keeper), keeper.index));
      }
    }
    Folder& best = *std::ranges::min_element(folders, [p](const Folder& a, const Folder& b) { return is_newer(a.newest(p), b.newest(p)); });
    best.gives[p] = is_newer(best.newest(p), held);
  }
  GatheredRun gathered{run, {}, {}, {}};
  for (const Folder& folder : folders) {
    if (std::ranges::count(folder.gives, true) == 0) continue;
    if (is_hosted_elsewhere(folder.path)) {
      throw StorageError(fmt::format(
          "the weights in '{}' are outdated, because the site that its hosted.json names has hosted that shard since. Repeat the run's "
          "launch command, here and at that site, so that the shard comes back",
          folder.path));
    }
    const ReadState state = read_state(folder.path, [&](const RunModel&, FragmentId p) { return folder.gives.at(p); }).value();
    if (settings) {
      check_usable("state directory", folder.path, state, *settings);
      gathered.ordered.merge(orders_that_hold(state.manifest, *settings));
    }
    for (FragmentId p = 0; state.run && p < state.run->fragments.size(); ++p) {
      if (folder.gives[p]) run->fragments[p] = state.run->fragments[p];
    }
    gathered.taken_from.push_back(folder.path);
    gathered.damage.insert(gathered.damage.end(), state.damage.begin(), state.damage.end());
  }
  return gathered;
}

std::map<std::string, std::string> stored_settings(const std::string& directory, Shard shard) {
  const auto own = read_state(shard_folder(directory, shard), [](const RunModel&, FragmentId) { return false; });
  if (own && own->manifest.model) return own->manifest.settings;
  const std::vector<Folder> folders = other_folders(directory, shard.count);
  if (folders.empty() || !folders.front().manifest.model) return {};
  return folders.front().manifest.settings;
}

DirectoryState stored_state(const std::string& directory) {
  std::string failed;
  while (true) {
    try {
      return state_of(all_folders(directory));
    } catch (const StorageError& error) {
      // A syncer may have replaced a file since its manifest was read. No name is used twice, so only damage fails twice alike.
      if (std::exchange(failed, error.what()) == error.what()) throw;
    }
  }
}

GatheredRun read_whole_run(const std::string& directory, const Wanted& wanted) {
  const auto own = read_state(directory, wanted);
  GatheredRun gathered = gather_run(directory, {}, own ? own->run : nullptr, nullptr, wanted);
  if (own) gathered.damage.insert(gathered.damage.begin(), own->damage.begin(), own->damage.end());
  return gathered;
}

}  // namespace diloco
