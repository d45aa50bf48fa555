#include "diloco/storage/state_directory.h"

#include <algorithm>
#include <bit>
#include <cerrno>
#include <filesystem>
#include <utility>

#include <fmt/format.h>
#include <fmt/ranges.h>
#include <nlohmann/json.hpp>

#include "diloco/base/amounts.h"
#include "diloco/base/errors.h"
#include "diloco/outer/outer.h"
#include "diloco/storage/regular_file.h"

namespace diloco {
namespace {

namespace fs = std::filesystem;

constexpr const char* kManifest = "manifest.json";
constexpr const char* kBefore = "manifest.before.json";
constexpr const char* kNext = "manifest.next.json";
constexpr const char* kSnapshot = "snapshot.json";
constexpr const char* kFragment = "fragment-";

std::string file_name(FragmentId fragment, Version version, std::uint64_t number) {
  return fmt::format("{}{:04}-{}-{:06}.safetensors", kFragment, fragment, to_string(version), number);
}

// nullopt if it is not there; what cannot be read is empty, and so damaged.
std::optional<std::string> text_of(const std::string& path) {
  try {
    RegularFile file(path);
    if (file.left() > (256 << 20)) return "";  // far more than any manifest has, so it counts as damaged
    std::string text(file.left(), '\0');
    file.read(text.data(), text.size());
    return text;
  } catch (const StorageError&) {
    std::error_code none;
    return fs::exists(path, none) ? std::optional<std::string>("") : std::nullopt;
  }
}

// Of each fragment the newest version that verifies; the manifest then no longer names newer ones.
std::shared_ptr<const SavedRun> read_run(const std::string& directory, Manifest& manifest, const Wanted& wanted,
                                         std::vector<std::string>* damage) {
  if (!manifest.model) return nullptr;
  auto run = std::make_shared<SavedRun>();
  run->epoch = manifest.epoch;
  run->model = *manifest.model;
  run->data = manifest.data;
  run->later = manifest.later;
  run->fragments.resize(manifest.fragments.size());
  for (FragmentId p = 0; p < run->fragments.size(); ++p) {
    if (wanted && !wanted(run->model, p)) continue;
    auto& versions = manifest.fragments[p];
    std::string why;
    while (!versions.empty() && !run->fragments[p]) {
      try {
        SavedFragment& saved = run->fragments[p].emplace(read_fragment(directory, versions.front(), run->model, p));
        if (saved.state->outer_steps == 0 && !saved.state->outer_state) saved.state = with_fresh_outer(*saved.state, manifest.settings);
      } catch (const StorageError& error) {
        why += fmt::format("{}version {}: {}", why.empty() ? "" : ", ", to_string(versions.front().version), error.what());
        versions.erase(versions.begin());
      }
    }
    if (why.empty()) continue;
    if (!run->fragments[p]) throw StorageError(why);
    damage->push_back(fmt::format("fragment {} continues from version {}, as newer ones are lost ({})", p,
                                  to_string(versions.front().version), why));
  }
  return run;
}

std::set<std::string> files_of(const Manifest& manifest) {
  std::set<std::string> names;
  for (const auto& versions : manifest.fragments) {
    for (const auto& file : versions) names.insert(file.name);
  }
  return names;
}

bool is_ahead(const LaterRecords& records, const Manifest& manifest) {
  for (FragmentId p = 0; p < std::min(records.versions.size(), manifest.fragments.size()); ++p) {
    if (!manifest.fragments[p].empty() && records.versions[p] > manifest.fragments[p].front().version) return true;
  }
  return false;
}

// The files of fragments that are not among `named`, and the file `also` if it is there.
std::vector<std::string> unnamed_files(const std::string& directory, const std::set<std::string>& named, const char* also = "") {
  std::error_code error;
  std::vector<std::string> names;
  for (const auto& entry : fs::directory_iterator(directory, error)) {
    const std::string name = entry.path().filename().string();
    if (name == also || (name.starts_with(kFragment) && !named.contains(name))) names.push_back(name);
  }
  return names;
}

// Settings that what is stored was made with, and that it makes no sense without.
void check_same_run(const char* what, const std::string& path, const Manifest& manifest, const Settings& settings) {
  if (!manifest.model) return;
  for (const char* name : {"run_id", "num_fragments", "fragmenter", "outer_optimizer"}) {
    const auto stored = manifest.settings.find(name);
    if (stored == manifest.settings.end() || stored->second == settings.get(name)) continue;
    const auto preset = manifest.settings.find("preset");
    const bool other_preset = preset != manifest.settings.end() && preset->second != settings.get("preset");
    throw ConfigError(fmt::format("{} '{}' holds a run with {} = {}, this syncer has {}. {}Use the run's settings, or begin a new run "
                                  "without this directory", what, path, name, stored->second.empty() ? "none" : stored->second,
                                  settings.get(name).empty() ? "none" : settings.get(name),
                                  other_preset ? fmt::format("The run was started with preset = {}. ", preset->second) : ""));
  }
}

// A file does not know which optimizer it is for. Missing momentum would start at zero without a word.
void check_outer_state(const std::string& path, const SavedRun& run, const Settings& settings) {
  for (FragmentId p = 0; p < run.fragments.size(); ++p) {
    if (!run.fragments[p]) continue;
    const FragmentState& state = *run.fragments[p]->state;
    const std::uint64_t expected = outer_state_floats(outer_options(settings)) * state.theta->size();
    const std::uint64_t got = state.outer_state ? state.outer_state->size() : 0;
    if (got == expected) continue;
    throw StorageError(fmt::format("state directory '{}': fragment {} has {} bytes of outer state, outer_optimizer = {} needs {}; "
                                   "restore it from a copy", path, p, got, settings.get("outer_optimizer"), expected));
  }
}

std::optional<ReadState> read_once(const std::string& directory, const Wanted& wanted) {
  std::vector<std::string> damage;
  bool found = false;
  for (const char* name : {kManifest, kBefore}) {
    const auto text = text_of(directory + "/" + name);
    if (!text) continue;
    found = true;
    try {
      ReadState state{decode_manifest(*text), nullptr, damage, name == kBefore};
      state.run = read_run(directory, state.manifest, wanted, &state.damage);
      return state;
    } catch (const StorageError& error) {
      damage.push_back(fmt::format("'{}/{}': {}", directory, name, error.what()));
    } catch (const ConfigError& error) {
      throw ConfigError(fmt::format("state directory '{}' {}", directory, error.what()));
    }
  }
  if (!found && unnamed_files(directory, {}).empty()) return std::nullopt;
  throw StorageError(fmt::format("state directory '{}' holds no state that is whole ({}): restore it from a copy, or start with an "
                                 "empty directory; learners that still run bring their weights back", directory,
                                 found ? fmt::format("{}", fmt::join(damage, "; ")) : "it has no manifest"));
}

}  // namespace

std::shared_ptr<const FragmentState> with_fresh_outer(FragmentState weights, std::map<std::string, std::string> settings) {
  std::erase_if(settings, [](const auto& entry) { return entry.first != "outer_optimizer"; });
  const std::uint64_t floats = outer_state_floats(outer_options(Settings::from_map(settings)));
  weights.outer_state = floats > 0 ? Buffer::make(floats * weights.theta->size()) : nullptr;
  return std::make_shared<const FragmentState>(std::move(weights));
}

void write_state(const std::string& directory, Manifest manifest, const std::function<SavedFragment(FragmentId)>& fragment_of) {
  Disk disk;
  for (FragmentId p = 0; p < manifest.model->plan.size(); ++p) {
    const SavedFragment saved = fragment_of(p);
    const std::string name = file_name(p, saved.state->version, ++manifest.number);
    manifest.fragments.push_back({write_fragment(disk, directory, name, *manifest.model, p, saved)});
    manifest.epoch = std::max(manifest.epoch, saved.state->version.epoch);
  }
  const std::string text = encode_manifest(manifest);
  write_file(disk, directory + "/" + kManifest, {std::as_bytes(std::span(text))});
}

// The later word counts: an order ends when the syncer is started with another value than the one it was started with then.
std::map<std::string, std::string> orders_that_hold(const Manifest& manifest, const Settings& settings) {
  std::map<std::string, std::string> ordered;
  for (const auto& [name, value] : settings.to_map()) {
    const auto order = manifest.ordered.find(name), then = manifest.settings.find(name);
    if (order != manifest.ordered.end() && then != manifest.settings.end() && then->second == value) ordered.insert(*order);
  }
  return ordered;
}

void check_usable(const char* what, const std::string& path, const ReadState& state, const Settings& settings) {
  check_same_run(what, path, state.manifest, settings);
  if (state.run) check_outer_state(path, *state.run, settings);
}

std::optional<ReadState> read_state(const std::string& directory, const Wanted& wanted) {
  while (true) {
    const auto manifest = text_of(directory + "/" + kManifest);
    // A file that was removed under our eyes is no damage: whoever owns the directory has newer ones.
    const auto unchanged = [&] { return text_of(directory + "/" + kManifest) == manifest; };
    try {
      auto state = read_once(directory, wanted);
      if (!state || state->damage.empty() || unchanged()) return state;
    } catch (const StorageError&) {
      if (unchanged()) throw;
    }
  }
}

Snapshot read_snapshot(const std::string& directory, const Settings& settings, Shard shard) {
  Plan plan;
  const auto own = [&](const RunModel& model, FragmentId p) {
    if (plan.size() == 0) plan = with_shards(model.plan, shard.count);
    return plan.fragments[p].shard == shard.index;
  };
  const auto index = nlohmann::json::parse(text_of(directory + "/" + kSnapshot).value_or(""), nullptr, false);
  const auto state = index.contains("id") && index["id"].is_string() ? read_state(directory, own) : std::nullopt;
  if (!state) {
    throw StorageError(fmt::format("'{}' is no snapshot: expected a folder that `diloco snapshot` wrote, with {} and {}",
                                   directory, kSnapshot, kManifest));
  }
  SavedRun run = state->run ? *state->run : SavedRun{};
  run.model.plan = plan;
  if (!state->damage.empty() || state->before || !state->run || !run.whole(shard.index)) {
    throw StorageError(fmt::format("snapshot '{}' is damaged ({}): restore it from a copy, or take an older one", directory,
                                   state->damage.empty() ? "files are missing" : state->damage.front()));
  }
  check_usable("snapshot", directory, *state, settings);
  return {index["id"], std::move(run)};
}

void drop_older_versions(const std::string& directory) {
  const DirectoryLock lock(directory);
  auto state = read_state(directory, [](const RunModel&, FragmentId) { return false; });
  if (!state || !state->damage.empty()) return;
  for (auto& files : state->manifest.fragments) files.resize(std::min<std::size_t>(files.size(), 1));
  const std::string text = encode_manifest(state->manifest), fresh = directory + "/" + kNext;
  Disk disk;
  for (const char* name : {kBefore, kManifest}) {
    write_file(disk, fresh, {std::as_bytes(std::span(text))});
    check_disk(disk.rename(fresh, directory + "/" + name), fresh, "cannot be renamed");
  }
  check_disk(disk.sync_directory(directory), directory, "cannot be synced");
  for (const auto& name : unnamed_files(directory, files_of(state->manifest))) static_cast<void>(disk.remove(directory + "/" + name));
}

StateDirectory::StateDirectory(std::string path, const Settings& settings, Disk& disk)
    : path_(std::move(path)), settings_(settings), disk_(disk) {
  std::error_code error;
  if (fs::exists(path_ + "/" + kSnapshot, error)) {
    throw ConfigError(fmt::format("'{}' is a snapshot, which a run would overwrite: give it as --from-snapshot (from_snapshot=), "
                                  "and another folder as the state directory", path_));
  }
  fs::create_directories(path_, error);
  if (error) throw StorageError(fmt::format("state directory '{}' cannot be made: {}", path_, error.message()));
  lock_ = std::make_unique<DirectoryLock>(path_);
  if (auto state = read_state(path_)) {
    check_usable("state directory", path_, *state, settings);
    ordered_ = orders_that_hold(state->manifest, settings);
    overruled_ = state->manifest.ordered;
    for (const auto& [name, value] : ordered_) overruled_.erase(name);
    run_ = std::move(state->run);
    damage_ = std::move(state->damage);
    current_ = std::move(state->manifest);
    number_ = current_.number;
    data_ = current_.data;
    for (const LaterRecords& records : current_.later) later_.emplace(later_.size(), records);
    if (current_.model) model_ = std::make_shared<RunModel>(*current_.model);
    if (!damage_.empty()) set_aside(state->before);
  }
  before_ = current_;
  Manifest next = current_;
  next.settings = settings.to_map();
  ++next.epoch;  // nobody else may use it
  try {
    commit(std::move(next));
  } catch (const StorageError& failed) {
    throw StorageError(fmt::format("state directory '{}' cannot be used: {}; free some space, or name another one", path_,
                                   failed.what()));
  }
}

// What the run does not go on from may still be repaired by hand: damaged files, and whole ones that only a damaged manifest
// names. A damaged manifest must not take the place of the one before, either.
void StateDirectory::set_aside(bool manifest) {
  const std::vector<std::string> names = unnamed_files(path_, files_of(current_), manifest ? kManifest : "");
  if (names.empty()) return;
  std::error_code error;
  std::string folder;
  for (int n = 1; folder.empty() || fs::exists(folder, error); ++n) folder = fmt::format("{}/set-aside-{}", path_, n);
  fs::create_directory(folder, error);
  for (const auto& name : names) {
    check_disk(disk_.rename(path_ + "/" + name, folder + "/" + name), path_ + "/" + name, "cannot be set aside");
  }
  damage_.back() += fmt::format("; what the run does not resume from ({}) is kept in '{}'", count_text(names.size(), "file"), folder);
}

void StateDirectory::save(const std::shared_ptr<const RunModel>& model, FragmentId fragment, const SavedFragment& saved) {
  lock_->check();
  Manifest next = write_version(model, fragment, saved);
  next.data = data_;
  commit(std::move(next));
  model_ = model;
  if (std::exchange(staged_, std::nullopt)) remove_unnamed();
}

void StateDirectory::stage(const std::shared_ptr<const RunModel>& model, FragmentId fragment, const SavedFragment& saved) {
  lock_->check();
  Manifest thinned = current_;
  if (fragment < thinned.fragments.size()) {
    auto& files = thinned.fragments[fragment];
    if (files.size() > 1 && files.size() >= settings_.keep_versions) files.pop_back();
  }
  commit(std::move(thinned));
  staged_ = write_version(model, fragment, saved);
  model_ = model;
}

// Returns the manifest that would name it and all staged ones.
Manifest StateDirectory::write_version(const std::shared_ptr<const RunModel>& model, FragmentId fragment, const SavedFragment& saved) {
  const std::string name = file_name(fragment, saved.state->version, ++number_);
  Manifest next = staged_.value_or(current_);
  if (model != model_) {
    if (next.model && !model->extends(*next.model) && !next.model->extends(*model)) next.fragments.clear();
    next.model = *model;
  }
  next.epoch = std::max(next.epoch, saved.state->version.epoch);
  next.fragments.resize(model->plan.size());
  auto& files = next.fragments.at(fragment);
  std::erase_if(files, [&](const StoredFile& file) { return file.version >= saved.state->version; });  // of a write that failed late
  if (staged_) std::erase_if(files, [named = files_of(current_)](const StoredFile& file) { return !named.contains(file.name); });
  files.insert(files.begin(), write_fragment(disk_, path_, name, *model, fragment, saved));
  if (files.size() > settings_.keep_versions) files.resize(settings_.keep_versions);
  return next;
}

void StateDirectory::save_ordered(std::map<std::string, std::string> ordered) {
  ordered_ = std::move(ordered);
  if (ordered_ == current_.ordered) return;
  lock_->check();
  commit(current_);
}

void StateDirectory::save_data() {
  if (data_ == current_.data) return;
  lock_->check();
  Manifest next = current_;
  next.data = data_;
  commit(std::move(next));
}

void StateDirectory::save_later(LaterRecords records) {
  later_[std::countr_zero(++later_calls_)] = std::move(records);
  lock_->check();
  commit(current_);
}

void StateDirectory::commit(Manifest next) {
  next.later.clear();
  for (const auto& [slot, records] : later_) {
    if (is_ahead(records, next)) next.later.push_back(records);
  }
  next.number = ++number_;
  next.ordered = ordered_;
  const std::string text = encode_manifest(next);
  const std::string fresh = path_ + "/" + kNext, current = path_ + "/" + kManifest, before = path_ + "/" + kBefore;
  write_file(disk_, fresh, {std::as_bytes(std::span(text))});
  check_disk(disk_.sync_directory(path_), path_, "cannot be synced");  // the files that the manifest names are there
  if (const int error = disk_.rename(current, before); error != ENOENT) {
    check_disk(error, current, "cannot be renamed");
    before_ = current_;
  }
  check_disk(disk_.rename(fresh, current), fresh, "cannot be renamed");
  current_ = std::move(next);
  check_disk(disk_.sync_directory(path_), path_, "cannot be synced");
  remove_unnamed();
}

// Files of versions that neither manifest names, and what earlier lives have left half-written. What cannot be removed now is
// found again the next time.
void StateDirectory::remove_unnamed() {
  std::set<std::string> named = files_of(current_);
  named.merge(files_of(before_));
  if (staged_) named.merge(files_of(*staged_));
  for (const auto& name : unnamed_files(path_, named, kNext)) static_cast<void>(disk_.remove(path_ + "/" + name));
}

std::uint64_t StateDirectory::budget_bytes(const RunModel& model, std::uint32_t shard) const {
  const std::uint64_t per_parameter = sizeof(float) * (1 + outer_state_floats(outer_options(settings_)));
  std::uint64_t largest = 0, all = 0;
  for (const auto& fragment : model.plan.fragments) {
    if (fragment.shard != shard) continue;
    largest = std::max(largest, fragment.numel);
    all += fragment.numel;
  }
  // Beside what is kept: the one being written, and the one that only the manifest before names.
  const std::uint32_t least = settings_.durability == Durability::kAsync ? 2 : 1;  // A cut is staged beside the last one.
  return per_parameter * (std::max(settings_.keep_versions, least) * all + 2 * largest);
}

std::uint64_t StateDirectory::free_bytes() const {
  std::error_code error;
  const auto space = fs::space(path_, error);
  return error ? 0 : space.available;
}

}  // namespace diloco
