// What every part of the learner core needs: options and settings, the time of the present event, the learner's counters, how far it is
// with leaving, and the list of actions that the event leads to. It calls nothing.
#pragma once

#include <algorithm>
#include <cstdint>
#include <map>
#include <optional>
#include <ranges>
#include <string>
#include <utility>
#include <vector>

#include "diloco/base/codes.h"
#include "diloco/core/learner_core.h"

namespace diloco::learner_core {

class LearnerContext {
 public:
  struct Counters {
    std::uint64_t steps = 0, tokens = 0, largest_step = 0;
    Clock clock = 0;
    double lr = 0.0;
    OptimizerReported optimizer;
    std::optional<double> loss;
    std::uint64_t batches = 0;
    Activity activity = Activity::kOther;
    TimeSpent spent;
    std::map<std::string, std::string> script;
    RunProgress others;                        // as the syncer has told
    std::uint32_t colour = 0, colour_met = 0;  // of snapshots: the last one recorded, the newest heard of
    bool stops_early = false;                  // by this learner's script
    bool has_stopped_early = false;            // by any script, as a shard has told
  };

  explicit LearnerContext(LearnerCoreOptions options) : options_(std::move(options)) {}

  const LearnerCoreOptions& options() const { return options_; }
  void begin_preparing() { options_.prepares = true; }
  void add_tensors(const std::vector<TensorSpec>& more) {
    options_.layout.tensors.insert(options_.layout.tensors.end(), more.begin(), more.end());
  }
  const Settings& settings() const { return settings_; }  // the defaults until the first WELCOME
  void set_settings(Settings settings) { settings_ = std::move(settings); }
  TimePoint now() const { return now_; }
  void set_time(TimePoint now) { now_ = now; }

  Counters& counters() { return counters_; }
  // The shard that counts most decides, and a spent budget stays spent.
  void hear_progress(std::uint32_t shard, const Header& header) {
    std::int64_t& told = told_[shard];
    told =
        budget_spent() ? std::max(told, static_cast<std::int64_t>(header.others_tokens)) : static_cast<std::int64_t>(header.others_tokens);
    counters_.others = {static_cast<std::uint64_t>(std::ranges::max(told_ | std::views::values)),
                        std::max(counters_.others.clock, header.run_clock)};
  }
  RunProgress progress() const {
    RunProgress all = RunProgress::of(counters_.tokens, counters_.others.tokens);
    all.clock = std::max(counters_.others.clock, counters_.clock);
    return all;
  }
  bool budget_spent() const { return progress().reached(settings_.max_tokens); }

  const InnerScale& inner_scale() const { return inner_scale_; }
  void hear_inner_scale(std::uint32_t shard, const InnerScale& scale) {
    if (shard == 0) inner_scale_ = scale;
  }

  // An operator or another rank wants this learner to finish, in so much time; 0: nobody does.
  Seconds asked_to_finish() const { return asked_to_finish_; }
  void ask_to_finish(Seconds within_s) { asked_to_finish_ = within_s; }
  std::optional<TimePoint> finish_by() const { return finish_by_; }  // it makes no more steps
  bool stays() const { return stays_; }
  void finish(const FinishEvent& event) { finish_by_ = now_ + event.within_s, stays_ = event.stays; }
  void train_on() { finish_by_.reset(); }
  std::optional<TimePoint> closing() const { return closing_; }
  void close_within(Seconds flush_s) { closing_ = now_ + flush_s; }
  bool closed() const { return closed_; }
  void set_closed() { closed_ = true; }
  bool out() const { return out_; }  // it was refused, or has given up
  void set_out() { out_ = true; }

  void emit(LearnerAction&& action) { actions_.push_back(std::move(action)); }
  std::vector<LearnerAction> take_actions() { return std::exchange(actions_, {}); }

 private:
  LearnerCoreOptions options_;
  Settings settings_;
  TimePoint now_ = 0.0;
  Counters counters_;
  std::map<std::uint32_t, std::int64_t> told_;  // by shard, its last others_tokens
  InnerScale inner_scale_;
  Seconds asked_to_finish_ = 0.0;
  std::optional<TimePoint> finish_by_, closing_;
  bool stays_ = false, closed_ = false, out_ = false;
  std::vector<LearnerAction> actions_;
};

// The base of all other classes of the core: short names for what they use of the LearnerContext.
class InLearnerContext {
 protected:
  explicit InLearnerContext(LearnerContext& context) : context_(context) {}

  LearnerContext& context() const { return context_; }
  const LearnerCoreOptions& options() const { return context_.options(); }
  const Settings& settings() const { return context_.settings(); }
  bool island() const { return options().island.has_value(); }
  TimePoint now() const { return context_.now(); }
  LearnerContext::Counters& counters() const { return context_.counters(); }
  std::uint64_t steps() const { return counters().steps; }
  std::uint64_t tokens() const { return counters().tokens; }
  Clock clock() const { return counters().clock; }
  void emit(LearnerAction&& action) const { context_.emit(std::move(action)); }
  void log(LogLevel level, std::string text) const { emit(Log{level, std::move(text)}); }
  void log(LogLevel level, std::string_view code, std::string_view text) const { log(level, coded(code, text)); }

 private:
  LearnerContext& context_;
};

}  // namespace diloco::learner_core
