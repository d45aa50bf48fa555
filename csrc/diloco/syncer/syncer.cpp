#include "diloco/syncer/syncer.h"

#include <fmt/format.h>
#include <pthread.h>
#include <unistd.h>

#include <algorithm>
#include <atomic>
#include <cstring>
#include <deque>
#include <exception>
#include <functional>
#include <future>
#include <limits>
#include <mutex>
#include <numeric>
#include <random>
#include <thread>
#include <tuple>
#include <utility>
#include <variant>

#include "diloco/base/amounts.h"
#include "diloco/base/codes.h"
#include "diloco/base/core_clock.h"
#include "diloco/base/cores.h"
#include "diloco/base/errors.h"
#include "diloco/codec/entropy.h"
#include "diloco/base/merge_rules.h"
#include "diloco/base/log_line.h"
#include "diloco/base/run_settings.h"
#include "diloco/outer/outer.h"
#include "diloco/syncer/descriptors.h"
#include "diloco/syncer/event_log.h"
#include "diloco/syncer/extra_files.h"
#include "diloco/syncer/line_sum.h"
#include "diloco/syncer/memory_limit.h"
#include "diloco/syncer/report.h"
#include "diloco/syncer/workers.h"
#include "diloco/storage/keeper.h"
#include "diloco/storage/shard_folders.h"
#include "diloco/transport/link_target.h"
#include "diloco/wire/figure_messages.h"

namespace diloco {
namespace {

constexpr Seconds kStopSlack = 1.0;       // past the time stop() allows, the loop ends whatever the core says
constexpr Seconds kLeaseLook = 1.0;       // an idle hosted shard looks at its lease this often
constexpr std::uint64_t kControlBytes = 16 << 20;  // unsent beside chunks: a WELCOME is about as long as a HELLO

std::string checked_bind(const SyncerOptions& options) {
  const std::string canonical = parse_endpoint(options.bind);
  const bool keys = !options.key_file.empty() || !options.allow_list.empty();
  if (keys && options.insecure) throw ConfigError("--insecure is for connections without keys, and keys are given: leave out either");
  if (!keys && !options.insecure && !is_loopback_endpoint(canonical)) {
    throw ConfigError(fmt::format(
        "bind '{}' can be reached from other machines: expected keys (`diloco keygen`, then --key-file and --allow-list), or a "
        "loopback address such as 127.0.0.1:29400 (reached through an SSH tunnel), or --insecure (insecure=True) if everybody "
        "who can reach that port is trusted",
        options.bind));
  }
  return canonical;
}

std::string bind_naming_torchrun(ServerTransport& transport, const std::string& address) {
  try {
    return transport.bind(address);
  } catch (const TransportError& error) {
    const auto [code, text] = split_code(error.what());
    if (code != "port-in-use" || !address.ends_with(":29400")) throw;
    throw TransportError(coded(code, fmt::format("{}. Port 29400 is also the default of torchrun's c10d rendezvous: if a torchrun job "
                                                 "runs here, give it another port with --rdzv-endpoint HOST:PORT", text)));
  }
}

CaptureOptions checked_capture(const SyncerOptions& options) {
  if (options.capture.folder.empty() || !options.event_log.empty()) return options.capture;
  throw ConfigError("capture: payloads are of use only with the event log that names them; give --event-log FILE (event_log=) too");
}

// It changes the buffers in place.
void clear_momentum(const SavedRun& run, OuterOptions outer) {
  outer.momentum = 0.0F;
  outer.delay = 1;
  for (const auto& fragment : run.fragments) {
    if (!fragment || !fragment->state->outer_state) continue;
    fade_outer_state(outer, 0, 1, fragment->state->outer_state->f32(), fragment->state->theta->size() / sizeof(float));
  }
}

}  // namespace

void complete_settings(SyncerOptions& options) {
  SettingTexts stored;
  if (!options.state_dir.empty()) stored = stored_settings(options.state_dir, options.shard);
  if (stored.empty() && !options.from_snapshot.empty()) stored = stored_settings(options.from_snapshot, {});
  options.settings = settings_of_run(std::move(options.settings), stored);
  options.settings.validate();
}

struct Syncer::Impl {
  Impl(SyncerOptions given, std::unique_ptr<ServerTransport> given_transport)
      : options(std::move(given)),
        gate(options.hosting, link_target(options.key_file)),
        event_log(options.event_log),
        capture(checked_capture(options), [this](const std::string& why) { post([this, why] { say_capture_ended(why); }); }),
        offload(options.merge_device,
                [this](const std::string& text) { post([this, text] { log(LogLevel::kWarning, "merge-on-host", text); }); }),
        workers(options.merge_threads > 0 ? options.merge_threads : usable_cores()) {
    const Settings& settings = options.settings;
    const std::string bind = checked_bind(options);
    SyncerCoreOptions core_options;
    if (!options.state_dir.empty() && !options.hosting.parked) open_state(core_options);
    if (!options.from_snapshot.empty() && !core_options.awaits_weights) open_snapshot(core_options);
    TransportLimits limits;
    limits.chunk_bytes = settings.chunk_bytes;
    limits.max_peers = most_connections();
    limits.max_unsent_bytes = settings.transfer_window_bytes() + kControlBytes;
    const auto keys = read_server_keys(link_target(options.key_file), options.allow_list);
    transport = given_transport ? std::move(given_transport) : make_zmq_server(limits, keys);
    endpoint = bind_naming_torchrun(*transport, bind);

    std::random_device device;
    random.seed((std::uint64_t{device()} << 32) ^ device());
    core_options.settings = settings;
    core_options.shard = options.shard.index;
    core_options.shards = options.shard.count;
    core_options.timeline = options.timeline;
    core_options.site = options.site;
    core_options.launched = options.launched;
    core_options.awaits_weights = core_options.awaits_weights || options.awaits_weights;
    core_options.serves_own_files = options.hosting.is_active();
    core_options.payload_memory_bytes =
        settings.payload_memory_bytes ? settings.payload_memory_bytes : memory_limit_bytes() / 2;
    expect_log_of_run(options.event_log, settings.run_id);
    core_options.epoch_floor = options.event_log.empty() ? 0 : highest_epoch(options.event_log);
    core_options.random = [this] { return random(); };
    core = std::make_unique<SyncerCore>(std::move(core_options));
    if (!options.endpoint_file.empty()) write_endpoint_file(options.endpoint_file, endpoint);
    io = std::thread([this] { run(); });
  }

  // Connections that took every descriptor would leave none to store versions with, and libzmq would spin on the next one.
  // How many parts a learner has is known only once it is here. It may then also need a connection to a donor.
  std::uint32_t most_connections(const std::vector<std::size_t>& parts_of_learners = {}) {
    const Settings& settings = options.settings;
    const std::uint64_t here = parts_of_learners.size(), parts = std::reduce(parts_of_learners.begin(), parts_of_learners.end());
    const std::uint64_t wanted = connections_for(settings.max_learners, settings.max_learners - here + parts, settings.lanes);
    const std::uint64_t needed = here == 0 ? wanted : connections_for(here, parts, settings.lanes);
    const std::uint64_t limit = open_files_limit(), room = room_for_connections(limit);
    if (needed > room && wanted > warned_of_connections) {
      warned_of_connections = wanted;
      log(LogLevel::kWarning, "few-open-files",
          fmt::format("the limit of {} open files is too low for {}: connections beyond {} are rejected; raise it with `ulimit -n {}`{}",
                      limit, here == 0 ? fmt::format("max_learners = {}", settings.max_learners) : count_text(parts, "rank"), room,
                      wanted + kOtherDescriptors, here == 0 ? ", or lower max_learners" : ""));
    }
    return static_cast<std::uint32_t>(std::min({wanted + here, room, std::uint64_t{UINT32_MAX}}));
  }

  void open_state(SyncerCoreOptions& core_options) {
    auto directory = std::make_unique<StateDirectory>(shard_folder(options.state_dir, options.shard), options.settings, disk);
    for (const auto& text : directory->damage()) log(LogLevel::kError, "storage-damaged", "storage: " + text);
    if (!directory->locked()) {
      log(LogLevel::kWarning, "no-locks",
          fmt::format("state directory '{}' cannot be locked, because its file system offers neither flock nor fcntl locks. The run "
                      "goes on; make sure that no second syncer uses this directory", directory->path()));
    }
    core_options.keeps_state = true;
    const GatheredRun gathered = gather_run(options.state_dir, options.shard, directory->take_run(), &options.settings);
    for (const auto& text : gathered.damage) log(LogLevel::kError, "storage-damaged", "storage: " + text);
    for (const auto& folder : gathered.taken_from) {
      log(LogLevel::kInfo, fmt::format("storage: the number of shards has changed, so fragments are taken over from '{}'", folder));
    }
    core_options.saved = gathered.run;
    core_options.ordered = gathered.taken_from.empty() ? directory->ordered() : gathered.ordered;
    for (const auto& [name, value] : directory->overruled()) {
      log(LogLevel::kWarning, "order-lapsed",
          fmt::format("the stored `diloco ctl set {}={}` no longer applies: this syncer was started with another {} "
                      "than the last", name, value, name));
    }
    if (is_hosted_elsewhere(directory->path())) {
      await_newer_weights(core_options);
    } else if (core_options.saved) {
      const auto fragments = std::ranges::count(core_options.saved->model.plan.fragments, options.shard.index, &Fragment::shard);
      log(LogLevel::kInfo, fmt::format("storage: '{}' has the weights of {}, of epochs up to {}; newer ones will be recovered "
                                       "from the learners", directory->path(), count_text(fragments, "fragment"),
                                       core_options.saved->epoch));
    }
    Keeper::Pace pace;
    // Shards would take their cuts at different moments, and shard 0's records could be far ahead of the others' weights.
    if (options.shard.count > 1) pace.rest = 0.0;
    keeper = std::make_unique<Keeper>(
        std::move(directory), options.settings,
        Keeper::Told{[this](Persisted persisted) { answer(persisted); },
                     [this](LogLevel level, std::string text) {
                       post([this, level, text = std::move(text)] { log(level, text); });
                     }},
        pace);
  }

  // The stored weights are from before another site hosted this shard. Shard 0 has stored the orders that were given since.
  void await_newer_weights(SyncerCoreOptions& core_options) {
    core_options.awaits_weights = true;
    if (core_options.saved) {
      auto run = std::make_shared<SavedRun>(*core_options.saved);
      std::ranges::fill(run->fragments, std::nullopt);
      core_options.saved = std::move(run);
    }
    const auto first = read_state(shard_folder(options.state_dir, {0, options.shard.count}), [](const RunModel&, FragmentId) { return false; });
    if (first) core_options.ordered = first->manifest.ordered;
    log(LogLevel::kInfo, "storage: another site has hosted this shard since its weights were stored, so they are taken from a learner");
  }

  // The command line that began a run from a snapshot also starts its syncer again, later.
  void open_snapshot(SyncerCoreOptions& core_options) {
    const auto stored = core_options.saved;
    if (stored && stored->whole(options.shard.index)) {
      return log(LogLevel::kWarning, "snapshot-unused",
                 fmt::format("snapshot '{}' is not used: the run in '{}' continues. To go back to the snapshot, "
                             "give an empty state directory", options.from_snapshot, options.state_dir));
    }
    Snapshot snapshot = read_snapshot(options.from_snapshot, options.settings, options.shard);
    if (options.clear_momentum) clear_momentum(snapshot.run, outer_options(options.settings));
    if (stored) snapshot.run.epoch = std::max(snapshot.run.epoch, stored->epoch);
    core_options.saved = std::make_shared<SavedRun>(std::move(snapshot.run));
    core_options.from_snapshot = snapshot.id;
    core_options.momentum_cleared = options.clear_momentum;
    log(LogLevel::kInfo, fmt::format("the run begins from snapshot '{}'", options.from_snapshot));
  }

  // ---- the I/O thread ----

  void run() {
    ::pthread_setname_np(::pthread_self(), "diloco-io");
    say_loopback_name();
    if (options.merge_device.merge) log(LogLevel::kInfo, "contributions are merged on " + options.merge_device.name);
    if (capture.on()) {
      log(LogLevel::kInfo, fmt::format("what is merged is kept for `diloco replay` in '{}', at most {} there",
                                       options.capture.folder, bytes_text(capture.limit_bytes())));
    }
    handle(Tick{});
    store_orders();  // without those that no longer fit
    std::vector<TransportEvent> events;
    bool tick_served = true;
    const Seconds slack = options.settings.heartbeat_timeout_s / 4;
    while (!stopped) {
      const Seconds wait = clock.begin_wait(core->next_deadline(), tick_served, slack);
      events.clear();
      guarded("poll", [&] { transport->poll(options.hosting.assignment ? std::min(wait, kLeaseLook) : wait, &events); });
      clock.works(slack);
      if (gate.has_expired(time_since_boot())) {
        end_without_lease();
        break;
      }
      for (TransportEvent& event : events) take(event);
      take_posted();
      if (keeper) keeper->set_urgent(core->is_paused() || core->parts_of_learners().empty());
      tick_served = clock.now() >= core->next_deadline();
      if (tick_served) handle(Tick{});
      if (monotonic_now() > force_stop_at && !stopped) {
        log(LogLevel::kError, "internal-error", "stopped by force: the rounds did not end in the stated time; please report this");
        finish();
      }
    }
    guarded("close", [&] { transport->close(); });
    workers.stop();
    file_worker.reset();
    if (keeper) keeper->put_data(core->data_records());
    if (keeper) keeper->stop();
    std::vector<std::string> spare;
    for (const std::string& directory : options.hosting.spare_dirs) spare.push_back(shard_folder(directory, options.shard));
    if (keeper) keeper->rescue(spare, options.settings);
    const std::lock_guard lock(mutex);
    ended = true;
    for (auto& task : posted) task();
    posted.clear();
  }

  // A name that a line in /etc/hosts leads to this machine itself: nobody else gets there, and nothing else would say so.
  void say_loopback_name() {
    const std::string bind = parse_endpoint(options.bind), host = bind.substr(6, bind.rfind(':') - 6);  // after tcp://
    const bool address = host.starts_with('[') || host.find_first_not_of("0123456789.") == std::string::npos;
    if (address || host == "localhost" || !is_loopback_endpoint(bind)) return;
    log(LogLevel::kWarning, "loopback-name",
        fmt::format("bind '{}' leads to a loopback address, {} (a line in /etc/hosts?): learners on other "
                    "machines do not get there; bind an address of this machine, or 0.0.0.0",
                    options.bind, endpoint));
  }

  void say_capture_ended(const std::string& why) {
    log(LogLevel::kError, "capture-ended",
        fmt::format("nothing more is kept in '{}': {}; the run continues, and `diloco replay` can replay it up to "
                    "here", options.capture.folder, why));
  }

  // Slow merges are better than ending the only holder of the newest weights.
  void ask_for_restart() {
    if (stopped || !keeper || keeper->failing() || std::exchange(asked_for_restart, true)) return;
    log(LogLevel::kError, "merge-device-lost",
        fmt::format("{} has failed in several rounds in a row after it had worked. This shard stores its state and exits, so that its "
                    "launcher restarts it; if that recurs, check the device", options.merge_device.name));
    options.restart();
  }

  // No open round is finished, because the first site may be about to start this shard itself.
  void end_without_lease() {
    log(LogLevel::kInfo, "the first site has not renewed this shard's lease, so it stores its state and exits");
    finish();
    if (options.restart) options.restart();
  }

  void take(TransportEvent& event) {
    if (auto* frame = std::get_if<InFrame>(&event)) {
      if (auto reply = options.hosting.is_active() ? gate.intercept(*frame, time_since_boot()) : std::nullopt) {
        return static_cast<void>(transport->send(frame->peer, std::move(*reply)));
      }
      const bool order = frame->header.type == MessageType::kCtl || frame->header.type == MessageType::kObjectRequest;
      handle(FrameEvent{frame->peer, frame->header, frame->payload, frame->admitted_as, order && transport->is_local(frame->peer)});
      if (frame->header.type == MessageType::kCtl) store_orders();
    } else if (auto* bytes = std::get_if<Arriving>(&event)) {
      handle(BytesEvent{bytes->peer});
    } else if (auto* gone = std::get_if<PeerGone>(&event)) {
      handle(PeerGoneEvent{gone->peer, gone->why});
    } else if (auto* stranger = std::get_if<TurnedAway>(&event)) {
      log(LogLevel::kWarning, "key-trouble", stranger->text);
    }
  }

  void store_orders() {
    if (!keeper) return;
    keeper->put_ordered(core->ordered_settings());
  }

  void take_posted() {
    std::vector<SyncerEvent> done;
    std::deque<std::function<void()>> tasks;
    {
      const std::lock_guard lock(mutex);
      done.swap(results);
      tasks.swap(posted);
    }
    for (SyncerEvent& event : done) handle(std::move(event));
    for (auto& task : tasks) task();
  }

  // Feeds one event, and those that executing its actions brings about.
  void handle(SyncerEvent first) {
    queue.push_back(std::move(first));
    while (!queue.empty()) {
      const SyncerEvent event = std::move(queue.front());
      queue.pop_front();
      guarded("event", [&] {
        for (SyncerAction& action : core->handle(event, clock.now())) {
          guarded("action", [&] { std::visit([&](auto& a) { execute(a); }, action); });
        }
      });
    }
  }

  void execute(SendTo& action) {
    if (OutFrame& frame = action.frame; frame.header.type == MessageType::kStatusReply) {
      frame.body = gate.completed(status_of(frame.body), time_since_boot());
      frame.header.total = frame.body.size();
      if (frame.header.codec == kPackedChunk) frame.body = pack_text(frame.body);
    }
    if (action.frame.header.type == MessageType::kStateReply) complete_state(action.frame);
    if (action.frame.header.type == MessageType::kWelcome) transport->set_max_peers(most_connections(core->parts_of_learners()));
    // If the peer is gone, the transport's own event tells, and why.
    static_cast<void>(transport->send(action.peer, std::move(action.frame)));
  }
  void execute(CutPeer& action) { transport->cut(action.peer, action.why); }
  void execute(RunScreen& action) {
    workers.submit(Workers::Priority::kScreen, [this, work = std::move(action)] {
      ScreenDone done{work.job, {}};
      guarded("screen", [&] { done.result = work.screen->finish(work.payload->data()); });
      answer(std::move(done));
    });
  }
  void execute(RunMerge& action) {
    // What one version gives back is what the next one needs.
    buffers.keep_at_least(state_bytes(action.merge));
    workers.submit(Workers::Priority::kMerge, [this, work = std::make_shared<RunMerge>(std::move(action))] {
      MergeDone done{work->job, {}};
      const auto parallel = [this](std::size_t count, const auto& body) { workers.parallel(count, body); };
      guarded("merge", [&] {
        MergeResult result = offload.merge(work->fragment, work->merge, buffers, parallel);
        if (options.restart && offload.needs_restart()) post([this] { ask_for_restart(); });
        if (result.ok) add_checksums(&result.image, parallel);
        if (result.change.bytes) (work->merge.coarseness > 0 ? add_packed_chunks : add_checksums)(&result.change, parallel);
        if (result.half.bytes) add_packed_chunks(&result.half, parallel);
        done.result = std::move(result);
        if (!done.result.ok || options.event_log.empty()) return;
        std::vector<ConstBufferPtr> payloads;
        for (const MergeMember& member : work->merge.members) payloads.push_back(member.payload);
        done.result.sums = keep(payloads, *done.result.next, parallel);
      });
      answer(std::move(done));
    });
  }
  void execute(RunInit& action) {
    workers.submit(Workers::Priority::kMerge, [this, work = std::move(action)] {
      InitDone done{work.job, {}};
      guarded("init", [&] {
        InitResult result = run_init(work.init, buffers);
        if (result.finite) add_checksums(&result.image, serially);
        done.result = std::move(result);
        if (done.result.finite && !options.event_log.empty()) {
          // Whatever they come from: these are what a replay begins with.
          const FragmentState& first = *done.result.state;
          done.result.sums = content_sums({}, first, serially);
          capture.keep(first.theta->bytes(), done.result.sums->theta);
          if (first.outer_state) capture.keep(first.outer_state->bytes(), *done.result.sums->outer_state);
        }
      });
      answer(std::move(done));
    });
  }
  // Of what the event log is about to tell. Whatever it names is there before it does.
  ContentSums keep(const std::vector<ConstBufferPtr>& payloads, const FragmentState& state, const Parallel& parallel) {
    ContentSums sums = content_sums(payloads, state, parallel);
    parallel(payloads.size(), [&](std::size_t i) { capture.keep(payloads[i]->bytes(), sums.payloads[i]); });
    return sums;
  }
  void execute(Persist& action) {
    if (!keeper || options.settings.durability == Durability::kAsync) {
      queue.push_back(Persisted{action.fragment, action.state->version});
    }
    if (keeper) keeper->put(std::move(action), core->data_records());
  }
  void execute(Record& action) {
    if (!std::exchange(start_recorded, true)) action.line = with_wall_time(action.line);
    if (!event_log.append(with_line_sum(action.line)) && event_log.failures() == 1) {
      log(LogLevel::kError, "event-log-failed",
          fmt::format("event log '{}' cannot be written: {}; lines are being lost and the audit will "
                      "not add up; free space or move the file",
                      options.event_log, event_log.last_error()));
    }
  }
  void execute(ServeFile& action) {
    if (!file_worker) file_worker.emplace(1);
    file_worker->submit(Workers::Priority::kMerge, [this, work = std::move(action)] {
      answer(FileServed{options.hosting.is_active() ? serve_shard_file(shard_folder(options.state_dir, options.shard), work.request)
                                                    : serve_file(options.state_dir, work.request)});
    });
  }
  void execute(Log& action) { log(action.level, action.text); }
  void execute(Stopped&) { finish(); }

  void finish() {
    if (stopped) return;
    stopped = true;
    if (event_log.failures() > 0) {
      log(LogLevel::kError, "event-log-failed", fmt::format("{} lines of the event log were lost", event_log.failures()));
    }
  }

  // Adds what only the shell knows to the core's reply, and packs it.
  void complete_state(OutFrame& reply) const {
    control::ShardState state = control::decode_shard_state(reply.payload(), nullptr).value();
    if (keeper) keeper->add_to(state);
    state.lease = gate.lease(time_since_boot());
    const std::string body = encode(state);
    reply.header.total = body.size();
    reply.header.codec = kPackedChunk;
    reply.body = pack_text(body);
  }

  std::string status_of(const std::string& core_json) {
    return complete_status(core_json, transport->counters(), storage_status(), capture.status_json(), buffers.idle_bytes(),
                           offload.status_json());
  }
  std::string storage_status() const { return keeper ? keeper->status_json() : "null"; }

  // ---- any thread ----

  void answer(SyncerEvent result) {
    const std::lock_guard lock(mutex);
    results.push_back(std::move(result));
    if (!ended) transport->wake();
  }

  // Runs `task` on the I/O thread, or here once that thread has ended.
  void post(std::function<void()> task) {
    const std::lock_guard lock(mutex);
    if (ended) return task();
    posted.push_back(std::move(task));
    transport->wake();
  }

  template <class F>
  auto ask(F function) {
    auto task = std::make_shared<std::packaged_task<decltype(function())()>>(std::move(function));
    auto answer = task->get_future();
    post([task] { (*task)(); });
    return answer.get();
  }

  void log(LogLevel level, std::string_view code, std::string_view text) { log(level, coded(code, text)); }
  void log(LogLevel level, const std::string& text) {
    try {
      if (options.log) {
        options.log(level, text);
      } else if (level >= LogLevel::kInfo) {
        write_stderr(log_line(level_name(level), "syncer", text));
      }
    } catch (...) {
      // A broken log callback must not stop the run.
    }
  }

  // A bug of ours in one event must not take the run down: say so and go on with the next one.
  template <class F>
  void guarded(const char* where, F&& function) {
    try {
      function();
    } catch (const std::exception& error) {
      report_bug(where, error.what());
    } catch (...) {
      report_bug(where, "unknown exception");
    }
  }

  void report_bug(const char* where, const char* what) {
    const std::uint64_t count = ++bugs;
    if (count > 10 && count % 1000 != 0) return;
    log(LogLevel::kError, "internal-error",
        fmt::format("internal error in {}: {}; please report this ({} so far)", where, what, count));
  }

  const SyncerOptions options;
  const pid_t pid = ::getpid();
  CoreClock clock;  // I/O thread until `ended`
  HostingGate gate;  // I/O thread
  EventLog event_log;
  Disk disk;
  std::unique_ptr<Keeper> keeper;              // null without a state directory
  Capture capture;
  Offload offload;
  std::unique_ptr<ServerTransport> transport;  // I/O thread, but for wake(), until `ended`
  std::unique_ptr<SyncerCore> core;            // I/O thread until `ended`, then whoever holds `mutex`
  std::string endpoint;
  std::mt19937_64 random;
  std::deque<SyncerEvent> queue;                                      // I/O thread: what handle() has yet to feed
  bool start_recorded = false, stopped = false;                       // I/O thread
  bool asked_for_restart = false;                                     // I/O thread
  TimePoint force_stop_at = std::numeric_limits<double>::infinity();  // I/O thread
  std::uint64_t warned_of_connections = 0;                            // I/O thread
  std::optional<Workers> file_worker;                                 // I/O thread
  std::atomic<std::uint64_t> bugs{0};

  std::mutex mutex;  // guards the next three
  std::vector<SyncerEvent> results;
  std::deque<std::function<void()>> posted;
  bool ended = false;

  std::mutex join_mutex;
  BufferPool buffers;  // of the states that merges make
  Workers workers;     // after what its jobs use
  std::thread io;
};

Syncer::Syncer(SyncerOptions options, std::unique_ptr<ServerTransport> transport) {
  options.settings.validate();
  if (options.shard.count > options.settings.num_fragments) {
    throw ConfigError(fmt::format("{} shards need at least as many fragments, got num_fragments = {}; raise it, or use fewer shards",
                                  options.shard.count, options.settings.num_fragments));
  }
  impl_ = std::make_unique<Impl>(std::move(options), std::move(transport));
}

Syncer::~Syncer() {
  // After fork() the threads do not exist in the child; joining or closing anything there would hang.
  if (::getpid() != impl_->pid) {
    static_cast<void>(impl_.release());
    return;
  }
  stop(0.0);
}

std::string Syncer::endpoint() const { return impl_->endpoint; }

std::string Syncer::status_json() {
  // Parsing the core's text again takes as long as making it, so that is left to the caller's thread.
  const auto [core, counters, storage, capture] = impl_->ask([&impl = *impl_] {
    return std::tuple(impl.core->status_json(impl.clock.now()), impl.transport->counters(), impl.storage_status(),
                      impl.capture.status_json());
  });
  return complete_status(core, counters, storage, capture, impl_->buffers.idle_bytes(), impl_->offload.status_json());
}

void Syncer::recall_figures(const FigureReport& earlier) {
  impl_->post([&impl = *impl_, earlier] { impl.core->recall_figures(earlier); });
}

void Syncer::stop(Seconds shutdown_s) {
  Impl& impl = *impl_;
  impl.post([&impl, shutdown_s] {
    if (impl.stopped) return;
    impl.force_stop_at = std::min(impl.force_stop_at, monotonic_now() + shutdown_s + kStopSlack);
    impl.handle(ShutdownEvent{shutdown_s});
  });
  const std::lock_guard lock(impl.join_mutex);
  if (impl.io.joinable()) impl.io.join();
}

bool Syncer::running() const {
  const std::lock_guard lock(impl_->mutex);
  return !impl_->ended;
}

std::vector<std::vector<float>> Syncer::weights() {
  struct Held {
    Layout layout;
    Plan plan;
    std::vector<std::shared_ptr<const FragmentState>> fragments;
  };
  // The I/O thread only takes references; published states never change, so copying happens here.
  const Held held = impl_->ask([this] {
    Held h{impl_->core->layout(), impl_->core->plan(), {}};
    for (FragmentId p = 0; p < h.plan.size(); ++p) h.fragments.push_back(impl_->core->newest(p));
    return h;
  });
  return weights_by_tensor(held.layout, held.plan, held.fragments);
}

Layout Syncer::layout() {
  return impl_->ask([this] { return impl_->core->layout(); });
}

}  // namespace diloco
