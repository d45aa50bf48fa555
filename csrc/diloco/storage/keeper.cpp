#include "diloco/storage/keeper.h"

#include <pthread.h>

#include <algorithm>
#include <chrono>
#include <filesystem>
#include <set>
#include <utility>

#include <fmt/format.h>
#include <nlohmann/json.hpp>

#include "diloco/base/amounts.h"
#include "diloco/base/clock.h"
#include "diloco/base/codes.h"
#include "diloco/base/errors.h"
#include "diloco/wire/control_messages.h"

namespace diloco {
namespace {

constexpr Seconds kFirstPause = 0.1, kLongestPause = 5.0;  // between two tries
constexpr Seconds kSayAgain = 60.0;
constexpr double kRestAfterRecords = 150.0;         // as a multiple of the time of their write
constexpr std::size_t kMostLaterBytes = 8 << 20;  // A manifest has a dozen of them.

}  // namespace

Keeper::Keeper(std::unique_ptr<StateDirectory> directory, const Settings& settings, Told told, Pace pace)
    : directory_(std::move(directory)), durability_(settings.durability), told_(std::move(told)), pace_(pace),
      thread_([this] { run(); }) {}

Keeper::~Keeper() { stop(); }

void Keeper::put(Persist version, std::optional<std::string> records) {
  {
    const std::lock_guard lock(mutex_);
    const FragmentId fragment = version.fragment;
    // What waits is stored with the newest model, or is of a run that has been forgotten.
    if (std::exchange(model_, version.model) != version.model) {
      release_held();
      newest_.assign(model_->plan.size(), Version{});
      std::erase_if(waiting_, [&](const auto& entry) { return !version.model->extends(*entry.second.model); });
      for (auto& [other, waits] : waiting_) waits.model = version.model;
    }
    is_paced_ |= pace_.rest > 0.0 && durability_ == Durability::kAsync && version.state->theta->size() >= pace_.least_bytes;
    const bool is_first = std::exchange(newest_.at(fragment), version.state->version).none();
    replaced_ += !held_.insert_or_assign(fragment, std::move(version)).second;
    if (records) held_data_ = std::move(records);
    if (is_first || !is_paced_ || is_urgent_ || !error_.empty()) release_held();
    const bool is_due = monotonic_now() >= later_due_at_ && std::ranges::none_of(newest_, &Version::none);
    if (is_due && held_data_ && held_data_->size() <= kMostLaterBytes) later_ = {newest_, *held_data_};
  }
  changed_.notify_all();
}

void Keeper::set_urgent(bool is_urgent) {
  const std::lock_guard lock(mutex_);
  is_urgent_ = is_urgent;
  if (!is_urgent || held_.empty()) return;
  release_held();
  changed_.notify_all();
}

// Begins a cut, or moves the one that is being written to the present.
void Keeper::release_held() {
  for (auto& [fragment, version] : held_) replaced_ += !waiting_.insert_or_assign(fragment, std::move(version)).second;
  held_.clear();
  if (held_data_) data_ = std::exchange(held_data_, std::nullopt);
}

void Keeper::put_ordered(std::map<std::string, std::string> settings) {
  {
    const std::lock_guard lock(mutex_);
    ordered_ = std::move(settings);
  }
  changed_.notify_all();
}

void Keeper::put_data(std::string records) {
  const std::lock_guard lock(mutex_);
  held_data_ = std::move(records);
}

void Keeper::stop() {
  {
    const std::lock_guard lock(mutex_);
    stopping_ = true;
    release_held();
  }
  changed_.notify_all();
  if (thread_.joinable()) thread_.join();
  directory_->release();
}

void Keeper::rescue(const std::vector<std::string>& folders, const Settings& settings) {
  if (unstored_.empty()) return;
  for (const std::string& folder : folders) {
    try {
      Disk disk;
      StateDirectory spare(folder, settings, disk);
      for (FragmentId p = 0; p < model_->plan.size(); ++p) {
        if (unstored_.contains(p)) {
          spare.save(model_, p, unstored_.at(p));
        } else if (!newest_.at(p).none()) {
          const auto stored = read_state(directory_->path(), [p](const RunModel&, FragmentId one) { return one == p; });
          spare.save(model_, p, stored.value().run->fragments.at(p).value());
        }
      }
      return told_.log(LogLevel::kWarning, coded("state-moved", fmt::format("storage: the newest weights are in '{}'", folder)));
    } catch (const std::exception& failed) {
      std::error_code ignored;
      std::filesystem::remove_all(folder, ignored);
      told_.log(LogLevel::kError, coded("storage-failed", fmt::format("storage: {}", failed.what())));
    }
  }
}

void Keeper::await_work(std::unique_lock<std::mutex>& lock, TimePoint rested_at) {
  const auto has_work = [this] { return stopping_ || ordered_ || later_ || !waiting_.empty(); };
  if (changed_.wait_for(lock, std::chrono::duration<double>(std::max(0.0, rested_at - monotonic_now())), has_work)) return;
  changed_.wait(lock, [&] { return has_work() || !held_.empty(); });
  release_held();
}

void Keeper::run() {
  ::pthread_setname_np(::pthread_self(), "diloco-keeper");
  Seconds pause = 0.0, cut_s = 0.0;
  TimePoint say_at = 0.0, rested_at = 0.0;
  FragmentId next = 0;  // in turn: a fragment that is merged often does not keep others from the disk
  bool budget_said = false, has_lost = false;
  // The records of the data must not be newer than the stored weights, so they wait for the versions that came before them.
  std::optional<std::string> records;
  std::set<FragmentId> before_records;
  std::unique_lock lock(mutex_);
  while (true) {
    await_work(lock, rested_at);
    if (pause > 0.0) changed_.wait_for(lock, std::chrono::duration<double>(pause), [this] { return stopping_; });
    while (ordered_) store_ordered(lock);
    if (later_) store_later(lock);
    std::erase_if(before_records, [this](FragmentId p) { return !waiting_.contains(p); });
    if ((before_records.empty() || is_paced_) && data_) {
      records = std::exchange(data_, std::nullopt);
      for (const auto& [fragment, waits] : waiting_) before_records.insert(fragment);
    }
    if (waiting_.empty() && stopping_) {
      const bool has_newest = error_.empty() && !has_lost;
      lock.unlock();
      if (has_newest && records) directory_->set_data(*records);
      if (has_newest) store_last_data();
      return;
    }
    if (waiting_.empty()) continue;
    auto at = waiting_.lower_bound(next);
    if (at == waiting_.end()) at = waiting_.begin();
    Persist version = std::move(at->second);
    waiting_.erase(at);
    next = version.fragment + 1;
    const bool last_try = stopping_, is_paced = is_paced_, commits = !is_paced || waiting_.empty();
    writing_ = true;
    if (records && !has_lost && before_records.size() == before_records.count(version.fragment)) {
      directory_->set_data(*std::exchange(records, std::nullopt));
    }
    lock.unlock();

    if (!std::exchange(budget_said, true)) say_budget(*version.model, version.model->plan.fragments[version.fragment].shard);
    std::string error;
    try {
      const TimePoint began = monotonic_now();
      if (commits) directory_->save(version.model, version.fragment, version);
      else directory_->stage(version.model, version.fragment, version);
      if (is_paced) cut_s += monotonic_now() - began;
      if (commits) rested_at = monotonic_now() + pace_.rest * std::exchange(cut_s, 0.0);
      if (durability_ == Durability::kMerge) told_.persisted({version.fragment, version.state->version});
    } catch (const std::exception& failed) {
      error = failed.what();
    }
    if (!error.empty() && (last_try || monotonic_now() >= say_at)) {
      say_at = monotonic_now() + kSayAgain;
      const char* means = last_try ? "; the syncer is stopping: this version is lost"
                          : durability_ == Durability::kMerge
                              ? "; no new weights are sent until it can be stored (durability = merge)"
                              : "; training continues, and what is merged from now on would be lost with this syncer";
      told_.log(LogLevel::kError, coded("storage-failed", fmt::format("storage: {}{}", error, means)));
    }
    if (error.empty() && pause > 0.0) told_.log(LogLevel::kInfo, coded("storage-recovered", "storage: versions are stored again"));

    lock.lock();
    writing_ = false;
    if (error.empty()) {
      before_records.erase(version.fragment);
      ++stored_;
      pause = say_at = 0.0;
    } else {
      ++failures_;
      has_lost |= last_try;
      cut_s = 0.0;
      pause = std::clamp(2 * pause, kFirstPause, kLongestPause);
      (last_try ? unstored_ : waiting_).try_emplace(version.fragment, std::move(version));  // unless there is a newer one
    }
    error_ = std::move(error);
  }
}

void Keeper::store_ordered(std::unique_lock<std::mutex>& lock) {
  auto settings = *std::exchange(ordered_, std::nullopt);
  lock.unlock();
  try {
    directory_->save_ordered(std::move(settings));
  } catch (const std::exception& failed) {
    told_.log(LogLevel::kError,
              coded("storage-failed",
                    fmt::format("storage: {}; until a version is stored, a restart undoes the last `diloco ctl set`", failed.what())));
  }
  lock.lock();
}

void Keeper::store_later(std::unique_lock<std::mutex>& lock) {
  LaterRecords records = std::move(*later_);
  lock.unlock();
  const TimePoint began = monotonic_now();
  bool has_failed = false;
  try {
    directory_->save_later(std::move(records));
  } catch (const std::exception&) {
    has_failed = true;
  }
  lock.lock();
  later_.reset();
  later_due_at_ = began + kRestAfterRecords * (monotonic_now() - began);
  if (has_failed) release_held();  // The cut reports the error, and is tried until the disk works.
}

void Keeper::store_last_data() {
  try {
    directory_->save_data();
  } catch (const std::exception& failed) {
    told_.log(LogLevel::kWarning, coded("data-position", fmt::format("storage: {}; the last few batches will be repeated", failed.what())));
  }
}

void Keeper::say_budget(const RunModel& model, std::uint32_t shard) {
  const std::uint64_t budget = directory_->budget_bytes(model, shard), free = directory_->free_bytes();
  const std::string text = fmt::format("storage: '{}' takes at most {}, and its disk has {} free", directory_->path(),
                                       bytes_text(budget), bytes_text(free));
  if (free == 0 || free >= budget) return told_.log(LogLevel::kInfo, text);
  told_.log(LogLevel::kWarning, coded("storage-space", text + ": not enough; make room, or lower keep_versions"));
}

bool Keeper::failing() const {
  const std::lock_guard lock(mutex_);
  return !error_.empty();
}

void Keeper::add_to(control::ShardState& state) const {
  const std::lock_guard lock(mutex_);
  state.storing = !waiting_.empty() || !held_.empty() || writing_;
  state.storage_error = error_;
  state.rounds_wait = durability_ == Durability::kMerge && !error_.empty();
}

std::string Keeper::status_json() const {
  const std::lock_guard lock(mutex_);
  return nlohmann::json{{"state_dir", directory_->path()}, {"stored", stored_}, {"replaced", replaced_},
                        {"waiting", waiting_.size() + held_.size() + (writing_ ? 1 : 0)}, {"failures", failures_}, {"error", error_},
                        {"rounds_wait", durability_ == Durability::kMerge && !error_.empty()}}
      .dump();
}

}  // namespace diloco
