// What a learner does on the caller's thread: boundaries, joining, closing.
#include <unistd.h>

#include <exception>
#include <stdexcept>
#include <utility>

#include "diloco/base/amounts.h"
#include "diloco/base/clock.h"
#include "diloco/base/codes.h"
#include "diloco/base/errors.h"
#include "diloco/learner/learner_impl.h"

namespace diloco {

void Learner::Impl::stage_all(bool late) {
  if (stages.empty()) return;
  PhaseClock::Range range(phases, Phase::kStage);
  into.clear();
  for (const Staging& staging : stages) {
    const Stage& action = staging.action;
    const Loss loss{action.residual ? action.residual->f32() : nullptr, action.left ? action.left->f32() : nullptr, action.seed, 0,
                    action.out->coarseness};
    StagedImage& image = *action.out;
    into.push_back({at(staging.pieces), {image.bytes->data(), image.bytes->size()}, loss, &image, staging.chunk_bytes});
    if (mover.device()) copying.push_back(action);
  }
  range.add_bytes(mover.stage(into));
  copies_late = late;
  if (!late) {
    mover.finish();
    copying.clear();
  }
  stages.clear();
}

// What the last boundary has begun: it is a step behind by now.
void Learner::Impl::finish_copies() {
  if (!mover.device()) return;
  {
    const PhaseClock::Range range(phases, Phase::kStage);
    mover.finish();
  }
  copying.clear();
  if (!std::exchange(copies_late, false)) return;
  const std::lock_guard lock(mutex);
  feed_any(CopiesDone{});
  wake_if_needed();
}

void Learner::Impl::log_device_notices() {
  if (!mover.device()) return;
  for (const Log& notice : mover.device()->take_notices()) {
    const std::lock_guard lock(mutex);
    keep_log(notice);
  }
}

// Adoptions first: what was prepared for them occupies the ring, which the copies need next.
std::uint32_t Learner::Impl::queue_on_device() {
  {
    const std::lock_guard lock(mutex);
    feed_any(StagesDone{/*late=*/true});
  }
  const std::uint32_t adopted = adopt_all();
  stage_all(/*late=*/true);
  std::vector<DeviceMover::Adoption> next;
  for (Adoption& one : preparations) {
    next.push_back({std::move(one.action), mover.device_items(at(one.image), at(one.sent)), std::move(one.part_of_change)});
  }
  preparations.clear();
  pieces.clear();
  mover.device()->prepare(std::move(next));
  if (const std::uint64_t wanted = mover.device()->wanted_bytes(); wanted > 0 && !std::exchange(said_small_ring, true)) {
    const std::lock_guard lock(mutex);
    keep_log({LogLevel::kWarning,
              coded("small-device-buffer", fmt::format("the fragments of one step need {} of the device buffer, which has {}, so training "
                                                       "waits for such steps. Raise device_buffer_bytes",
                                                       bytes_text(wanted), bytes_text(mover.device()->ring_bytes())))});
  }
  return adopted;
}

std::uint32_t Learner::Impl::adopt_all() {
  const auto count = static_cast<std::uint32_t>(adoptions.size());
  if (count > 0) {
    PhaseClock::Range range(phases, Phase::kAdopt);
    for (std::size_t i = 0; i < count; ++i) {
      record_cut(i);
      Adoption& adoption = adoptions[i];
      const PartOfChange* part_of_change = adoption.part_of_change ? &*adoption.part_of_change : nullptr;
      range.add_bytes(mover.adopt(adoption.action, at(adoption.image), at(adoption.sent), part_of_change));
      if (!adoption.action.reset_inner_state) continue;
      for (const Piece& piece : at(adoption.image)) {
        if (std::ranges::find(pending_resets, piece.tensor) == pending_resets.end()) pending_resets.push_back(piece.tensor);
      }
    }
  }
  record_cut(count);
  adoptions.clear();
  if (stages.empty() && preparations.empty()) pieces.clear();
  return count;
}

std::uint32_t Learner::Impl::hold(std::unique_lock<std::mutex>& lock, const std::function<void()>& interrupted) {
  std::uint32_t adopted = 0;
  while (core->holding()) {
    // Whoever joined after a staging clock stages while it waits.
    if (!stages.empty()) {
      lock.unlock();
      stage_all();
      lock.lock();
      feed(StagesDone{});
      continue;
    }
    if (!adoptions.empty()) {
      lock.unlock();
      adopted += adopt_all();
      lock.lock();
      feed(AdoptsDone{});
      feed(Recheck{});
      continue;
    }
    throw_if_failed();
    wake_if_needed();
    const std::uint64_t seen = io_events;
    {
      const PhaseClock::Range range(phases, Phase::kHold);
      changed.wait_for(lock, kSlice, [&] { return io_events != seen; });
    }
    lock.unlock();
    deliver_logs();
    if (interrupted) interrupted();
    lock.lock();
    feed(Recheck{});
  }
  return adopted;
}

void Learner::Impl::boundary(const Boundary& event, const std::function<void()>& interrupted, BoundaryResult* result) {
  finish_copies();
  bool late = false;
  {
    const std::lock_guard lock(mutex);
    if (closed) throw std::logic_error("boundary(): this learner is closed; create a new one to train on");
    throw_if_failed();
    trains = std::this_thread::get_id();
    feed(event);
    late = mover.device() && settings().mode == Mode::kDecoupled;
  }
  std::exception_ptr interruption;
  if (late) {
    result->adopted = queue_on_device();
  } else {
    stage_all();
    std::unique_lock lock(mutex);
    feed(StagesDone{});
    try {
      result->adopted = hold(lock, interrupted);
    } catch (...) {
      // What the core handed out is adopted before the caller hears of it, so both sides agree on the versions.
      interruption = std::current_exception();
    }
    if (interruption && !lock.owns_lock()) lock.lock();
  }
  result->adopted += adopt_all();
  result->tokens = event.tokens;
  {
    const std::lock_guard lock(mutex);
    feed(AdoptsDone{});
    wake_if_needed();
    result->asked_to_finish = core->asked_to_finish();
    result->state_wanted = recorded || !desk.wanted().empty();
  }
  if (interruption) std::rethrow_exception(interruption);
}

bool Learner::Impl::join(Seconds timeout_s, const std::function<void()>& interrupted) {
  const TimePoint deadline = monotonic_now() + timeout_s;
  while (true) {
    bool complete = false;
    std::uint64_t seen = 0;
    {
      const std::lock_guard lock(mutex);
      throw_if_failed();
      seen = io_events;
      complete = core->joined();
      feed(JoinAdopt{});
    }
    adopt_all();
    std::unique_lock lock(mutex);
    feed(AdoptsDone{});
    wake_if_needed();
    if (complete) return true;
    if (first_attempt_failed) return false;
    const Seconds left = deadline - monotonic_now();
    if (left <= 0) return false;
    changed.wait_for(lock, std::min<std::chrono::duration<double>>(kSlice, std::chrono::duration<double>(left)),
                     [&] { return io_events != seen; });
    lock.unlock();
    if (interrupted) interrupted();
  }
}

void Learner::Impl::grow(const std::function<void()>& append) {
  if (options.island) throw ConfigError("the ranks of an island cannot add parameters to what is synchronised");
  if (shards > 1) throw ConfigError("a run with several syncer shards cannot add parameters to what is synchronised");
  finish_copies();
  const std::lock_guard lock(mutex);
  if (closed) throw std::logic_error("grow(): this learner is closed");
  append();
  const std::vector<TensorSpec>& tensors = mover.store().layout().tensors;
  const std::size_t known = mover.grow();
  feed(Grow{{tensors.begin() + static_cast<std::ptrdiff_t>(known), tensors.end()}});
  wake_if_needed();
}

void Learner::Impl::deliver_logs() {
  if (!options.log) return;
  std::deque<Log> taken;
  {
    const std::lock_guard lock(mutex);
    if (logs.empty()) return;
    taken.swap(logs);
  }
  for (const Log& line : taken) options.log(line.level, line.text);
}

bool Learner::Impl::finish(Seconds within_s, const std::function<void()>& interrupted, bool stays) {
  {
    const std::lock_guard lock(mutex);
    // Without a step it has nothing to deliver, but it waits for the final weights, and the run learns that it will not return.
    const bool late = stays && trains == std::thread::id();
    if (closed || refused || gave_up || (trains != std::this_thread::get_id() && !late)) return false;  // another may be in a step
  }
  if (options.island) {
    const auto give_up = [this](const std::exception& error) {
      const std::lock_guard lock(mutex);
      keep_log({LogLevel::kWarning,
                coded("work-not-delivered", fmt::format("the island leaves without uploading its remaining updates: {}", error.what()))});
    };
    try {
      island_finish(within_s, interrupted, stays);
      return true;
    } catch (const TransportError& error) {
      give_up(error);
    } catch (const ConfigError& error) {  // the syncer has sent it away meanwhile
      give_up(error);
    }
    return false;
  }
  finish_copies();
  {
    std::unique_lock lock(mutex);
    feed(FinishEvent{within_s, 0, stays});
    wake_if_needed();
    hold(lock, interrupted);
  }
  adopt_all();
  const std::lock_guard lock(mutex);
  feed(AdoptsDone{});
  wake_if_needed();
  return true;
}

void Learner::Impl::close(Seconds flush_s) {
  try {
    finish_copies();
  } catch (const std::exception& error) {  // the device may be gone; what was copied is lost, and the rest is not
    write_stderr(log_line("ERROR", id, coded("device-failed", fmt::format("close(): copies from the device are lost: {}", error.what()))));
  }
  if (splits()) options.island->anchors->leave();
  const std::uint64_t tokens = options.island ? last_tokens(flush_s) : 0;
  {
    std::unique_lock lock(mutex);
    if (closed) return;
    closed = true;
    counted_tokens += tokens;
    guarded("close", [&] { feed_any(CloseEvent{flush_s, tokens}); });
    wake_if_needed();
    changed.wait_for(lock, std::chrono::duration<double>(flush_s), [&] { return core_closed; });
    stop_io = true;
    if (!io_ended) transport->wake();
  }
  io.join();
  if (options.island) options.island->group->close();
  if (ledger) ledger->close();
}

void Learner::Impl::check_process(const char* call) const {
  if (::getpid() == pid) return;
  throw std::logic_error(fmt::format(
      "{}: this learner was created in process {} and cannot be used in its child {}: threads and sockets do not "
      "survive fork(); create the learner after forking, or leave it to the parent",
      call, pid, ::getpid()));
}

void Learner::Impl::wake_if_needed() {
  if (!outbox.empty() && !io_ended) transport->wake();
}

}  // namespace diloco
