// A boundary of an island's rank. Decoupled: the exchange of the ranks runs behind the next step, and a boundary carries out
// the plan of the one before; its result is waited for only if a rank is more than a step behind. In lockstep, and while
// joining or finishing, exchanges follow each other until nothing is left to do at this boundary.
#include <algorithm>
#include <exception>
#include <utility>

#include "diloco/base/clock.h"
#include "diloco/base/errors.h"
#include "diloco/learner/learner_impl.h"

namespace diloco {
namespace {

constexpr Seconds kNewsS = 0.002;  // a rank that holds looks again: the others' transfers end without a word to it
constexpr Seconds kWaitedS = 0.0001;  // from here on an exchange was waited for

}  // namespace

void Learner::Impl::start_exchange(std::uint64_t tokens, bool more, bool bare) {
  std::vector<std::int64_t> numbers;
  std::string blob;
  {
    const std::lock_guard lock(mutex);
    IslandReport report;
    const auto make_report = [&] {
      if (plan_known) report = part ? part->report() : core->report();
      if (leave_within_s > 0.0) report.leave_within_s = leave_within_s;
      report.finishing = finishing;
    };
    if (part) {
      make_report();
      numbers = encode_exchange(report, nullptr, shards);
    } else {
      IslandOrders orders = core->orders(plan_known && !bare);
      make_report();
      orders.fragments.resize(report.ready.size());
      orders.more = more;
      orders.failed = refused || gave_up;
      if (orders.failed) {
        blob = (refused ? "R" : "G") + failure;
      } else if (orders.sessions != welcome_sent && !core->welcome().empty()) {
        blob = core->welcome();
        welcome_sent = orders.sessions;
      }
      numbers = encode_exchange(report, &orders, shards);
    }
  }
  options.island->group->start(std::move(numbers), tokens, std::move(blob));
  exchanging = true;
}

std::shared_ptr<const IslandPlan> Learner::Impl::end_exchange(const std::function<void()>& interrupted) {
  const TimePoint start = monotonic_now();
  const RankGroup::Result result = seen ? *std::exchange(seen, std::nullopt) : options.island->group->wait(interrupted);
  exchanging = false;
  const Seconds took = monotonic_now() - start;
  ++waits.exchanges;
  waits.waited += took > kWaitedS;
  waits.total_s += took;
  waits.longest_s = std::max(waits.longest_s, took);

  auto plan_now = std::make_shared<IslandPlan>(decode_exchange(result.minimum, result.tokens, shards));
  const IslandOrders& orders = plan_now->orders;
  if (orders.failed) {
    const std::string why = result.blob.substr(std::min<std::size_t>(1, result.blob.size()));
    if (result.blob.starts_with("R")) throw ConfigError(why);
    throw TransportError(why);
  }
  const std::lock_guard lock(mutex);
  incarnation = orders.incarnation;
  RunProgress progress = orders.progress;
  progress.add(plan_now->tokens);
  if (!island_progress.reached(island_budget)) island_progress.tokens = progress.tokens;  // It falls when work is lost.
  island_progress.raise_to(progress);
  island_budget = orders.max_tokens;
  island_scale = orders.inner_scale;
  if (!result.blob.empty()) {
    if (part) feed_part(PartWelcome{result.blob});
    plan_known = true;
  }
  return plan_now;
}

void Learner::Impl::carry_out(const std::shared_ptr<const IslandPlan>& plan_now, bool step, double lr,
                              const std::function<void()>& interrupted, BoundaryResult* result) {
  finish_copies();
  const bool late = step && mover.device() && !lockstep() && plan_now->copies_may_be_late();
  const std::vector<TensorRows> split_rows = splits() ? rows_adopted(*plan_now) : std::vector<TensorRows>();
  if (!split_rows.empty()) mover.begin_adopting(late, interrupted);  // before the core hears of the plan: a rank may not come
  {
    const std::lock_guard lock(mutex);
    if (step) {
      counted_tokens += plan_now->tokens;
      result->tokens += plan_now->tokens;
    }
    if (part) {
      feed_part(PartPlanned{plan_now, step});
    } else {
      if (step) feed(Boundary{plan_now->tokens, lr});
      feed(IslandPlanned{plan_now});
    }
  }
  if (!late) stage_all();
  share_images(*plan_now);
  if (!late) {
    const std::lock_guard lock(mutex);
    feed_any(StagesDone{});
    preparations.clear();
  }
  const std::uint32_t adopted = late ? queue_on_device() : adopt_all();
  if (!split_rows.empty()) {
    const PhaseClock::Range range(phases, Phase::kAdopt);
    mover.end_adopting(late);
    options.island->exchange_rows(split_rows);
  }
  result->adopted += adopted;
  const std::lock_guard lock(mutex);
  adopted_count += adopted;
  result->state_wanted = recorded || !desk.wanted().empty();
  result->asked_to_finish = island_leaves_within_s = plan_now->leave_within_s;
  feed_any(AdoptsDone{});
  wake_if_needed();
}

std::vector<TensorRows> Learner::Impl::rows_adopted(const IslandPlan& plan_now) {
  std::vector<Piece> whole;
  const std::lock_guard lock(mutex);
  for (FragmentId p = 0; p < plan_now.orders.fragments.size(); ++p) {
    if (!plan_now.go(p) || plan_now.orders.fragments[p].prepare) continue;
    mover.append_pieces(layout(), payload_layout(layout(), *plan(), p, PayloadKind::kAnchor, settings()), &whole);
  }
  std::vector<TensorRows> rows;
  for (const Piece& piece : whole) rows.push_back(piece.slice());
  return rows;
}

// A version that has arrived at every rank with a connection goes to the replicas. All ranks see this in the same plan.
void Learner::Impl::share_images(const IslandPlan& plan_now) {
  if (!options.island->group->has_replicas()) return;
  shared.resize(plan_now.arrived.size());
  for (FragmentId p = 0; p < plan_now.arrived.size(); ++p) {
    const Version version = plan_now.arrived[p];
    if (version <= shared[p]) continue;
    shared[p] = version;
    BufferPtr bytes;
    std::function<void()> finished;
    const std::lock_guard lock(mutex);
    if (options.island->rank.replica) {
      const PayloadKind kind = plan_now.kinds[p];
      bytes = Buffer::make(payload(p, kind).bytes);
      finished = [this, p, version, bytes, kind] {
        const std::lock_guard in_thread(mutex);
        feed_part(ReplicaImage{p, version, bytes, kind});
      };
    } else {
      // Read only here; the type is that of what the replicas write to.
      bytes = std::const_pointer_cast<Buffer>(core ? core->arrived(p, version) : part->arrived(p, version));
    }
    options.island->group->share(std::move(bytes), std::move(finished));
  }
}

void Learner::Impl::wait_for_news(Seconds at_most) {
  std::unique_lock lock(mutex);
  const std::uint64_t seen = io_events;
  changed.wait_for(lock, std::chrono::duration<double>(at_most), [&] { return io_events != seen; });
}

bool Learner::Impl::island_join(Seconds timeout_s, const std::function<void()>& interrupted) {
  const TimePoint deadline = monotonic_now() + timeout_s;
  BoundaryResult ignored;
  std::uint64_t uncounted = 0;
  if (exchanging) {
    const auto plan_now = end_exchange(interrupted);
    if (core) uncounted = plan_now->tokens;  // the next step's boundary counts them
    carry_out(plan_now, false, 0.0, interrupted, &ignored);
  }
  bool joined = false;
  while (true) {
    bool more = true;
    if (core) {
      const std::lock_guard lock(mutex);
      joined = core->joined() && plan_known;
      more = !joined && !first_attempt_failed && monotonic_now() < deadline;
    }
    start_exchange(0, more, false);
    const auto plan_now = end_exchange(interrupted);
    carry_out(plan_now, false, 0.0, interrupted, &ignored);
    if (!plan_now->orders.more) break;
    if (interrupted) interrupted();
    if (core) wait_for_news(kNewsS);
  }
  if (part) {
    const std::lock_guard lock(mutex);
    joined = plan_known && part->connected();
  }
  waits = {};  // of boundaries only
  if (!lockstep()) start_exchange(uncounted, false, false);
  return joined;
}

// A WELCOME of a syncer that has come back brings the settings anew, on the I/O thread.
bool Learner::Impl::lockstep() {
  const std::lock_guard lock(mutex);
  return settings().mode == Mode::kLockstep;
}

void Learner::Impl::island_boundary(const Boundary& event, const std::function<void()>& interrupted,
                                    BoundaryResult* result) {
  {
    const std::lock_guard lock(mutex);
    if (closed) throw std::logic_error("boundary(): this learner is closed; create a new one to train on");
    trains = std::this_thread::get_id();
  }
  if (std::exchange(finishing, false) && !lockstep()) start_exchange(0, false, false);  // as after joining
  if (exchanging) {
    const auto plan_now = end_exchange(interrupted);
    carry_out(plan_now, true, event.lr, interrupted, result);
  }
  if (!lockstep()) {
    start_exchange(event.tokens, false, false);
  } else {
    // First the tokens: what is staged at this step stands for them too.
    start_exchange(event.tokens, true, true);
    carry_out(end_exchange(interrupted), true, event.lr, interrupted, result);
    for (bool first = true;; first = false) {
      bool more = first;
      if (core) {
        const std::lock_guard lock(mutex);
        feed(Recheck{});
        more = first || core->holding() || core->busy();
      }
      start_exchange(0, more, false);
      const auto plan_now = end_exchange(interrupted);
      carry_out(plan_now, false, 0.0, interrupted, result);
      if (!plan_now->orders.more) break;
      if (interrupted && (!first || result->state_wanted)) interrupted();  // signals; who asks for state may be waited for
      if (!core || first) continue;
      deliver_logs();
      wait_for_news(kNewsS);
    }
  }
}

// The leader says when it is over. A rank's own deadline is for ranks that do not come.
void Learner::Impl::island_finish(Seconds within_s, const std::function<void()>& interrupted, bool stays) {
  const TimePoint deadline = monotonic_now() + within_s;
  const auto in_time = [&] {
    if (interrupted) interrupted();
    if (monotonic_now() > deadline) throw TransportError(fmt::format("not all ranks were there within {:g} s", within_s));
  };
  finishing = true;
  finish_copies();
  BoundaryResult ignored;
  const auto of_last_step = exchanging ? end_exchange(in_time) : nullptr;
  {
    const std::lock_guard lock(mutex);
    const std::uint64_t tokens = of_last_step ? of_last_step->tokens : 0;
    counted_tokens += tokens;
    if (core) feed(FinishEvent{deadline - monotonic_now(), tokens, stays});
  }
  if (of_last_step) carry_out(of_last_step, false, 0.0, in_time, &ignored);
  while (true) {
    bool more = true;
    if (core) {
      const std::lock_guard lock(mutex);
      feed(Recheck{});
      more = core->holding();
    }
    start_exchange(0, more, false);
    const auto plan_now = end_exchange(in_time);
    if (!plan_now->finishing) throw TransportError("other ranks train on; expected all to finish after the same step");
    carry_out(plan_now, false, 0.0, in_time, &ignored);
    if (!plan_now->orders.more) return;
    if (interrupted) interrupted();
    if (core) wait_for_news(kNewsS);
  }
}

// Tokens of the last step, which no boundary has counted.
std::uint64_t Learner::Impl::last_tokens(Seconds flush_s) {
  const TimePoint deadline = monotonic_now() + flush_s;
  while (exchanging && !seen && !options.island->group->done() && monotonic_now() < deadline) wait_for_news(kNewsS);
  if (!exchanging || (!seen && !options.island->group->done())) return 0;
  try {
    return end_exchange({})->tokens;
  } catch (const std::exception&) {
    return 0;  // a rank is gone; this one is leaving too
  }
}

std::uint64_t Learner::Impl::tokens_under_way(const std::function<void()>& interrupted) {
  {
    const std::lock_guard lock(mutex);
    if (closed) return 0;
  }
  if (!exchanging) return 0;
  if (!seen) seen = options.island->group->wait(interrupted);
  return seen->tokens;
}

}  // namespace diloco
