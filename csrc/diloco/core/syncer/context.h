// What every part of the syncer core needs: the settings, the time of the present event, the epoch, the switches of the whole
// run, and the list of actions that the event leads to. It calls nothing.
#pragma once

#include <cstdint>
#include <memory>
#include <nlohmann/json_fwd.hpp>
#include <optional>
#include <string>
#include <utility>
#include <vector>

#include "diloco/base/codes.h"
#include "diloco/base/inner_scale.h"
#include "diloco/core/run_progress.h"
#include "diloco/core/syncer/session.h"
#include "diloco/core/syncer_core.h"
#include "diloco/core/token_bucket.h"

namespace diloco::syncer_core {

constexpr TimePoint kNever = 1e300;

class Context {
 public:
  explicit Context(SyncerCoreOptions options);  // throws ConfigError

  const SyncerCoreOptions& options() const { return options_; }
  Settings exchange_settings(Settings next) { return std::exchange(options_.settings, std::move(next)); }
  std::shared_ptr<const SavedRun> take_saved() { return std::exchange(options_.saved, nullptr); }

  TimePoint now() const { return now_; }
  void set_time(TimePoint now) { now_ = now; }
  bool start() { return !started_ && (started_ = now_); }  // true at the first event
  Seconds uptime() const { return now_ - started_.value_or(now_); }

  std::uint64_t epoch() const { return epoch_; }  // 0 before the first learner
  void next_epoch(std::uint64_t at_least);
  // The next learner begins a later epoch than `used` and than the present one.
  void leave_epochs(std::uint64_t used);

  bool paused() const { return paused_; }  // While a command has paused merging, no round opens.
  void set_paused(bool paused) { paused_ = paused; }
  bool has_stopped_early() const { return has_stopped_early_; }  // by a script's decision, which learners are told
  void stop_early() { has_stopped_early_ = true; }
  std::optional<TimePoint> shutdown_at() const { return shutdown_at_; }
  void shut_down_at(TimePoint at) { shutdown_at_ = at; }
  RunProgress& progress() { return progress_; }  // all that was trained
  RunProgress counted() const;                   // what is merged or under way, and so spends the budget
  void write_off(std::uint64_t tokens) { written_off_ = tokens; }
  std::uint64_t tokens_of_others(const Session& session) const;
  TokenBucket& up_cap() { return up_cap_; }  // bandwidth_cap_bytes_per_s
  TokenBucket& down_cap() { return down_cap_; }

  // The rule sets these two, and an invalid value throws std::logic_error. Learners hear the scale of shard 0 at the end of the tick.
  const InnerScale& inner_scale() const { return inner_scale_; }
  void set_inner_scale(const InnerScale& scale);
  // At most kMaxRuleStateBytes of UTF-8, without control characters other than newline and tab. Learners get it with their next
  // heartbeat, and bring it back if this shard restarts.
  const std::string& rule_state() const { return rule_state_; }
  void set_rule_state(std::string state);
  std::uint64_t rule_state_changes() const { return rule_state_changes_; }

  void emit(SyncerAction&& action) { actions_.push_back(std::move(action)); }
  // The frame is valid until the next action.
  Header& send(PeerId peer, MessageType type, const Session* session, std::string body, FragmentId fragment, std::uint64_t offset);
  void record(nlohmann::json line);
  std::vector<SyncerAction> take_actions(std::uint32_t colour);

 private:
  SyncerCoreOptions options_;
  TimePoint now_ = 0.0;
  std::optional<TimePoint> started_, shutdown_at_;
  std::uint64_t epoch_ = 0;
  bool paused_ = false, has_stopped_early_ = false;
  RunProgress progress_;
  std::uint64_t written_off_ = 0;
  TokenBucket up_cap_, down_cap_;
  InnerScale inner_scale_;
  std::string rule_state_;
  std::uint64_t rule_state_changes_ = 0;
  std::vector<SyncerAction> actions_;
};

// The base of all other classes of the core: short names for what they use of the Context.
class InContext {
 protected:
  explicit InContext(Context& context) : context_(context) {}

  Context& context() const { return context_; }
  const SyncerCoreOptions& options() const { return context_.options(); }
  const Settings& settings() const { return context_.options().settings; }
  TimePoint now() const { return context_.now(); }
  std::uint64_t epoch() const { return context_.epoch(); }
  void emit(SyncerAction&& action) const { context_.emit(std::move(action)); }
  void log(LogLevel level, std::string text) const { emit(Log{level, std::move(text)}); }
  void log(LogLevel level, std::string_view code, std::string_view text) const { log(level, coded(code, text)); }
  void record(nlohmann::json line) const;
  Header& send(PeerId peer, MessageType type, const Session* session, std::string body, FragmentId fragment = 0,
               std::uint64_t offset = 0) const {
    return context_.send(peer, type, session, std::move(body), fragment, offset);
  }
  void turn_away(PeerId peer, const std::string& code, const std::string& text) const;
  void reject(PeerId peer, const std::string& code, const std::string& text) const;  // and say so

 private:
  Context& context_;
};

}  // namespace diloco::syncer_core
