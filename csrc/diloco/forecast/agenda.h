// The simulated clock, and what is due when.
#pragma once

#include <algorithm>
#include <cstdint>
#include <functional>
#include <limits>
#include <map>
#include <utility>

#include "diloco/base/types.h"

namespace diloco::forecast {

using Task = std::function<void()>;

class Agenda {
 public:
  TimePoint now() const { return now_; }
  // Tasks for the same time run in the order of these calls.
  void at(TimePoint time, Task task) { tasks_.emplace(std::max(time, now_), std::move(task)); }
  void after(Seconds wait, Task task) { at(now_ + wait, std::move(task)); }

  // Runs the next task, or returns false if there is none.
  bool advance() {
    if (tasks_.empty()) return false;
    const auto next = tasks_.extract(tasks_.begin());
    now_ = next.key();
    next.mapped()();
    return true;
  }

 private:
  TimePoint now_ = 0.0;
  std::multimap<TimePoint, Task> tasks_;
};

// Runs a task at a deadline that keeps moving, with one entry in the agenda for most of the time.
class Deadline {
 public:
  Deadline(Agenda& agenda, Task task) : agenda_(agenda), task_(std::move(task)) {}

  void set(TimePoint time) {
    constexpr TimePoint kFarAway = 1e200;  // The cores' "never" is later still.
    wanted_ = time;
    if (time >= std::min(entered_, kFarAway)) return;
    entered_ = time;
    agenda_.at(time, [this, number = ++entries_] {
      if (number != entries_) return;
      entered_ = kNone;
      wanted_ <= agenda_.now() ? task_() : set(wanted_);
    });
  }

 private:
  static constexpr TimePoint kNone = std::numeric_limits<TimePoint>::infinity();

  Agenda& agenda_;
  Task task_;
  TimePoint wanted_ = kNone, entered_ = kNone;
  std::uint64_t entries_ = 0;
};

}  // namespace diloco::forecast
