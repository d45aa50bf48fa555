#include "diloco/syncer/offload.h"

#include <fmt/format.h>

#include <nlohmann/json.hpp>

namespace diloco {

MergeResult Offload::merge(FragmentId fragment, const MergeJob& job, BufferPool& pool, const Parallel& parallel) {
  if (!device_.merge) return run_merge(job, pool, parallel);
  std::string reason = "its result was not finite";
  try {
    MergeResult result = run_merge(job, pool, parallel, device_.merge);
    note_attempt(fragment, false);
    if (result.ok) {
      const std::lock_guard lock(mutex_);
      ++merges_;
      return result;
    }
  } catch (const std::exception& error) {
    reason = error.what();
    note_attempt(fragment, true);
  }
  // Only the host's verdict may cost a learner its contribution.
  MergeResult result = run_merge(job, pool, parallel);
  if (result.ok) count_fallback(reason.substr(0, reason.find('\n')));
  return result;
}

void Offload::note_attempt(FragmentId fragment, bool threw) {
  const std::lock_guard lock(mutex_);
  if (!threw) {
    proven_.insert(fragment);
    errors_in_a_row_ = 0;
    began_unproven_ = false;
  } else if (proven_.contains(fragment)) {
    ++errors_in_a_row_;
  } else if (errors_in_a_row_ == 0) {
    began_unproven_ = true;
  }
}

bool Offload::needs_restart() const {
  constexpr unsigned kSeveral = 5;
  const std::lock_guard lock(mutex_);
  return errors_in_a_row_ >= kSeveral && !began_unproven_;
}

void Offload::count_fallback(const std::string& reason) {
  {
    const std::lock_guard lock(mutex_);
    ++fallbacks_;
    last_reason_ = reason;
    // Messages of one kind differ in their numbers, such as the free memory.
    if (!said_.insert(reason.substr(0, reason.find_first_of("0123456789"))).second) return;
  }
  warn_(fmt::format(
      "a round was merged on the host instead of {}, which can be much slower; `diloco status` counts such rounds. The reason: {}",
      device_.name, reason));
}

std::string Offload::status_json() const {
  if (!device_.merge) return {};
  const std::lock_guard lock(mutex_);
  const nlohmann::json status{{"name", device_.name}, {"merges", merges_}, {"fallbacks", fallbacks_}, {"reason", last_reason_}};
  return status.dump(-1, ' ', false, nlohmann::json::error_handler_t::replace);
}

}  // namespace diloco
