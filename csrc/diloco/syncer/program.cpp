#include <fcntl.h>
#include <fmt/format.h>
#include <fmt/ranges.h>
#include <malloc.h>
#include <poll.h>
#include <sys/prctl.h>
#include <unistd.h>

#include <CLI/CLI.hpp>
#include <algorithm>
#include <atomic>
#include <cerrno>
#include <csignal>
#include <cstdio>
#include <filesystem>
#include <map>
#include <string>
#include <vector>

#include "diloco/base/codes.h"
#include "diloco/base/errors.h"
#include "diloco/base/log_line.h"
#include "diloco/base/run_settings.h"
#include "diloco/base/typed_text.h"
#include "diloco/base/version.h"
#include "diloco/client/status_query.h"
#include "diloco/syncer/descriptors.h"
#include "diloco/syncer/report.h"
#include "diloco/syncer/syncer.h"
#include "diloco/transport/link_target.h"
#include "diloco/watch/dashboard.h"
#include "diloco/wire/header.h"

extern char** environ;

namespace diloco {
namespace {

constexpr int kBadArguments = 2;
constexpr int kTroubleAtStart = 1;
constexpr int kWantsRestart = 1;
constexpr int kNoSignal = 0;

// Variables of this project that are no settings.
const std::vector<std::string> kOtherVariables = {
    "DILOCO_BUILD_DIR", "DILOCO_KEY_FILE", "DILOCO_LEARNER_ID", "DILOCO_LEDGER_DIR", "DILOCO_LOG_LEVEL",
    "DILOCO_SANITIZE",  "DILOCO_SOAK",     "DILOCO_SYNCER",     "DILOCO_SYNCER_KEY_FILE", "DILOCO_LEARNER_DIR",
    "DILOCO_LAUNCH",    "DILOCO_SHARE",    "DILOCO_AWAIT_WEIGHTS", "DILOCO_PROXY_PASSWORD"};
const std::vector<std::string> kLevels = {"debug", "info", "warning", "error"};

struct Arguments {
  SyncerOptions syncer;
  watch::HttpOptions http;
  std::map<std::string, std::string> settings;  // as given on the command line
  std::string config;
  std::string merge_device;
  std::string log_level;
  bool die_with_parent = false;
};

// ---- signals: a handler may only write to a pipe ----

std::atomic<int> signal_pipe{-1};
std::atomic<int> signals_seen{0};
// Linux may signal a parent's death once for each of its threads, and that must not cut the shutdown short. A launcher ties the syncer to
// itself by SIGTERM or SIGINT, and sends SIGKILL when it will not wait.
constexpr int kParentDied = SIGPWR;
std::atomic<bool> second_signal_ends{true};

void on_signal(int number) {
  if (number != kParentDied && second_signal_ends && signals_seen.fetch_add(1) > 0) ::_exit(128 + number);
  const int saved = errno;
  const char byte = static_cast<char>(number);
  [[maybe_unused]] const auto written = ::write(signal_pipe.load(), &byte, 1);
  errno = saved;
}

// Installs the handlers for its lifetime; wait() returns the signal that came.
class SignalGuard {
 public:
  SignalGuard() {
    if (::pipe2(fds_, O_CLOEXEC) != 0) throw TransportError("cannot make a pipe for signals");
    signal_pipe = fds_[1];
    signals_seen = 0;
    struct sigaction action {};
    action.sa_handler = on_signal;
    ::sigaction(SIGTERM, &action, &old_term_);
    ::sigaction(SIGINT, &action, &old_int_);
    ::sigaction(kParentDied, &action, &old_parent_);
    action.sa_handler = SIG_IGN;
    ::sigaction(SIGPIPE, &action, &old_pipe_);
    ::sigaction(SIGUSR1, &action, &old_user_);  // batch systems and profilers send it to every process of a job
  }
  ~SignalGuard() {
    ::sigaction(SIGTERM, &old_term_, nullptr);
    ::sigaction(SIGINT, &old_int_, nullptr);
    ::sigaction(kParentDied, &old_parent_, nullptr);
    ::sigaction(SIGPIPE, &old_pipe_, nullptr);
    ::sigaction(SIGUSR1, &old_user_, nullptr);
    ::close(fds_[0]);
    ::close(fds_[1]);
  }
  int wait() const {
    char byte = 0;
    while (::read(fds_[0], &byte, 1) < 0 && errno == EINTR) {
    }
    return byte;
  }
  void raise_now(int number) const {
    const char byte = static_cast<char>(number);
    [[maybe_unused]] const auto written = ::write(fds_[1], &byte, 1);
  }

 private:
  int fds_[2] = {-1, -1};
  struct sigaction old_term_ {}, old_int_ {}, old_parent_ {}, old_pipe_ {}, old_user_ {};
};

// ---- arguments ----

std::string option_name(const std::string& setting) {
  std::string name = "--" + setting;
  std::ranges::replace(name, '_', '-');
  return name;
}

// CLI11 would read -1 as the largest unsigned number, and 010 as 8.
CLI::Validator whole_number(std::optional<std::uint64_t> (*parse)(std::string_view), std::uint64_t least, std::uint64_t most) {
  const auto read = [=](std::string& text) {
    const auto value = parse(text);
    if (!value || *value < least || *value > most) return fmt::format("expected a whole number from {} to {}, got '{}'", least, most, text);
    text = std::to_string(*value);
    return std::string();
  };
  return CLI::Validator(read, "");
}

void add_setting_options(CLI::App& app, Arguments& arguments) {
  const auto defaults = settings_of_run({}).to_map();
  for (const SettingInfo& info : settings_table()) {
    std::string kind = info.unit.empty() ? info.type : info.unit;
    if (!info.choices.empty()) kind = fmt::format("{}", fmt::join(info.choices, "|"));
    const std::string shown = defaults.at(info.name).empty() ? "none" : defaults.at(info.name);
    app.add_option_function<std::string>(
           option_name(info.name), [&arguments, name = info.name](const std::string& v) { arguments.settings[name] = v; },
           fmt::format("{} [default {}]", info.help, shown))
        ->type_name(kind)
        ->group("Settings of the run (each also as DILOCO_<NAME> or in the --config file)");
  }
}

void describe(CLI::App& app, Arguments& arguments) {
  SyncerOptions& syncer = arguments.syncer;
  syncer.bind = "127.0.0.1:29400";
  app.add_option("--bind", syncer.bind, "Address to listen on; port 0 lets the kernel choose [default 127.0.0.1:29400]")
      ->type_name("HOST:PORT");
  app.add_option_function<std::string>("--shard", [&syncer](const std::string& text) { syncer.shard = parse_shard(text); },
                                       "Run as shard I of N, counted from 0; learners list the N addresses in order [default 0/1]")
      ->type_name("I/N");
  app.add_flag("--insecure", syncer.insecure, "Allow an address that other machines can reach, without keys");
  app.add_option("--key-file", syncer.key_file, "This syncer's .secret file of `diloco keygen`; connections are then encrypted "
                                                "[default none]")
      ->type_name("FILE");
  app.add_option("--allow-list", syncer.allow_list, "The keys that may connect: the learners' .public files, one line each [default none]")
      ->type_name("FILE");
  app.add_option("--event-log", syncer.event_log, "Append one JSON line per decision to this file [default none]")
      ->type_name("FILE");
  app.add_option("--state-dir", syncer.state_dir,
                 "Store the global weights in this directory, and resume from it; it is created if missing [default none]")
      ->type_name("FOLDER");
  app.add_option("--from-snapshot", syncer.from_snapshot,
                 "Start from this snapshot, unless --state-dir has a run; the snapshot is not changed [default none]")
      ->type_name("FOLDER");
  app.add_flag("--clear-momentum", syncer.clear_momentum,
               "Start without the snapshot's outer momentum and unmerged updates, as a lower learning rate needs")
      ->needs("--from-snapshot");
  app.add_option("--capture", syncer.capture.folder,
                 "With --event-log: keep the merged contributions in this directory, for `diloco replay` [default none]")
      ->type_name("FOLDER");
  app.add_option("--capture-bytes", syncer.capture.limit_bytes,
                 "Size limit of --capture; at the limit, capturing stops and the run continues [default half the free space]")
      ->type_name("bytes")
      ->transform(whole_number(parse_size, 0, UINT64_MAX));
  app.add_option("--endpoint-file", syncer.endpoint_file, "Write the address, with the chosen port, to this file [default none]")
      ->type_name("FILE");
  auto* http = app.add_option("--http", arguments.http.address,
                              "Serve a read-only dashboard and /metrics here; its URL also goes to the --endpoint-file plus .http [default none]")
                   ->type_name("HOST:PORT");
  app.add_flag("--http-public", arguments.http.is_public, "Allow an --http address that other machines can reach; HTTP has no keys")
      ->needs(http);
  app.add_option("--http-shards", arguments.http.shards, "The --http addresses of the other shards, for the dashboard [default none]")
      ->type_name("HOST:PORT,...")
      ->needs(http);
  app.add_option("--http-record", arguments.http.record, "Keep the dashboard's history here across restarts, and as report.html [default none]")
      ->type_name("DIR")
      ->needs(http);
  app.add_option("--http-run-dir", arguments.http.run_directory, "The dashboard lists the snapshots/ of this directory [default: --http-record]")
      ->type_name("DIR")
      ->needs(http);
  app.add_option("--merge-threads", syncer.merge_threads, "Threads that validate and merge [default: one for every core]")
      ->type_name("COUNT")
      ->transform(whole_number(parse_count, 1, 256));
  app.add_option("--merge-device", arguments.merge_device,
                 "With `diloco syncer`: merge on this device; with plain cuda, shard I takes GPU I of those it sees [default none]")
      ->type_name("DEVICE");
  app.add_option("--shutdown-s", syncer.shutdown_s, "After SIGTERM: how long open rounds may finish [default 10]")
      ->type_name("s")
      ->check(CLI::NonNegativeNumber);
  app.add_option("--config", arguments.config, "Settings as `name = value` lines [default none]")->type_name("FILE.toml");
  app.add_option("--log-level", arguments.log_level, "Lowest level of log lines to print [default info]")
      ->type_name(fmt::format("{}", fmt::join(kLevels, "|")))
      ->transform(CLI::IsMember(kLevels, CLI::ignore_case));
  app.add_flag("--die-with-parent", arguments.die_with_parent, "Shut down, as after SIGTERM, when the parent process exits");
  // The launcher alone gives these, so --help leaves them out.
  app.add_flag("--launched", syncer.launched)->group("");
  app.add_option("--site", syncer.site)->group("");
  app.add_option("--timeline", syncer.timeline)->group("");
  app.add_flag("--parked", syncer.hosting.parked)->group("");
  app.add_option("--moved-to", syncer.hosting.moved_to)->group("");
  app.add_option("--host-key-file", syncer.hosting.host_key_file)->group("");
  const auto assign = [&syncer](const std::string& name) { syncer.hosting.assignment = control::Assignment::named(name); };
  app.add_option_function<std::string>("--hosted", assign)->group("");
  app.add_option("--spare-dir", syncer.hosting.spare_dirs)->group("");
  app.set_version_flag("--version", fmt::format("diloco {}, protocol {}, libzmq {}", kVersion, kProtocolVersion,
                                                zmq_version_text()),
                       "Print the versions of the package, the protocol and libzmq");
  add_setting_options(app, arguments);
  app.get_formatter()->column_width(40);
  app.allow_extras();  // so that we can say what was probably meant
}

[[noreturn]] void refuse_extra(const CLI::App& app, const std::string& extra) {
  std::vector<std::string> known;
  for (const CLI::Option* option : app.get_options()) {
    if (option->get_group().empty()) continue;
    for (const std::string& name : option->get_lnames()) known.push_back("--" + name);
  }
  const std::string wrong = extra.substr(0, extra.find('='));
  const std::string near = suggest(wrong, known);
  throw ConfigError(fmt::format("unknown argument '{}'{}; --help lists every option", wrong,
                                near.empty() ? "" : fmt::format(": did you mean {}?", near)));
}

std::map<std::string, std::string> environment() {
  std::map<std::string, std::string> result;
  for (char** entry = environ; *entry != nullptr; ++entry) {
    const std::string text = *entry;
    const auto equals = text.find('=');
    const std::string value(trimmed(equals == std::string::npos ? "" : text.substr(equals + 1)));
    if (!value.empty()) result[text.substr(0, equals)] = value;
  }
  return result;
}

// Argument > environment > file.
void resolve(Arguments& arguments) {
  Settings& settings = arguments.syncer.settings;
  const auto variables = environment();
  if (!arguments.config.empty()) apply_toml_file(settings, arguments.config);
  apply_environment(settings, variables, kOtherVariables);
  for (const auto& [name, value] : arguments.settings) settings.set(name, value);
  complete_settings(arguments.syncer);
  if (const auto given = variables.find("DILOCO_AWAIT_WEIGHTS"); given != variables.end() && !given->second.empty()) {
    if (given->second != "0" && given->second != "1") {
      throw ConfigError(fmt::format("DILOCO_AWAIT_WEIGHTS is '{}'; expected 1, or 0 to let a new run begin", given->second));
    }
    arguments.syncer.awaits_weights = given->second == "1";
  }
  if (arguments.log_level.empty()) {
    const auto given = variables.find("DILOCO_LOG_LEVEL");
    arguments.log_level = given == variables.end() ? "info" : lower_case(given->second);
    if (std::find(kLevels.begin(), kLevels.end(), arguments.log_level) == kLevels.end()) {
      throw ConfigError(fmt::format("DILOCO_LOG_LEVEL is '{}'; expected one of {}", given->second,
                                    fmt::join(kLevels, ", ")));
    }
  }
}

std::function<void(LogLevel, const std::string&)> logger(const std::string& level) {
  const auto least = static_cast<LogLevel>(std::find(kLevels.begin(), kLevels.end(), level) - kLevels.begin());
  return [least](LogLevel given, const std::string& text) {
    if (given >= least) write_stderr(log_line(level_name(given), "syncer", text));
  };
}

// The page of a parked shard shows its host's status, so the run's page and the metrics keep their addresses.
std::function<std::string()> status_of_host(const SyncerOptions& options) {
  constexpr Seconds kAnswerS = 10.0;
  return [address = options.hosting.moved_to, keys = KeyFiles{link_target(options.key_file), options.hosting.host_key_file}] {
    if (address.empty()) throw TransportError("this shard is moving between two sites");
    return query_status(address, kAnswerS, keys);
  };
}

int serve(Arguments arguments) {
  const bool is_launched = arguments.syncer.launched;
  second_signal_ends = !is_launched;
  const SignalGuard signals;
  raise_open_files_limit();
  if (arguments.die_with_parent) {
    const pid_t parent = ::getppid();
    ::prctl(PR_SET_PDEATHSIG, kParentDied);
    if (::getppid() != parent) signals.raise_now(SIGTERM);  // it ended before the line above
  }
  const Seconds shutdown_s = arguments.syncer.shutdown_s;
  const auto log = logger(arguments.log_level);
  arguments.syncer.log = log;
  if (is_launched) arguments.syncer.restart = [&signals] { signals.raise_now(kNoSignal); };
  watch::DashboardPort http = watch::open_dashboard_port(arguments.http, arguments.syncer.shard.count);
  const std::string endpoint_file = arguments.syncer.endpoint_file;
  if (http.server && !endpoint_file.empty()) write_endpoint_file(endpoint_file + ".http", http.server->url());
  http.is_relayed = arguments.syncer.hosting.parked;
  std::function<std::string()> status = http.is_relayed ? status_of_host(arguments.syncer) : nullptr;
  Syncer syncer(std::move(arguments.syncer));
  if (!status) status = [&syncer] { return syncer.status_json(); };
  std::printf("listening on %s\n", syncer.endpoint().c_str());
  std::optional<watch::Dashboard> dashboard;
  if (http.server) {
    dashboard.emplace(std::move(http), std::move(status),
                      [&](const std::string& text) { log(LogLevel::kWarning, coded("history-failed", text)); },
                      [&syncer](const FigureReport& earlier) { syncer.recall_figures(earlier); });
    std::printf("dashboard at %s\n", dashboard->url().c_str());
  }
  std::fflush(stdout);
  const int number = signals.wait();
  if (number == SIGINT && is_launched) {
    log(LogLevel::kInfo, "the launcher ends the syncer");
  } else if (number != kNoSignal) {
    log(LogLevel::kInfo, fmt::format("received {}{}", number == SIGINT ? "SIGINT" : number == SIGTERM ? "SIGTERM" : "its parent's death signal",
                                     second_signal_ends ? "; a second signal ends the syncer at once" : ""));
  }
  if (dashboard) dashboard->finish();
  syncer.stop(shutdown_s);
  return number == kNoSignal ? kWantsRestart : 0;
}

}  // namespace

int run_syncer_program(int argc, char** argv, OpenMergeDevice open_device) {
#ifdef M_ARENA_MAX
  // Any worker allocates a fragment's next version. With an arena each, none could reuse what the version before it has freed.
  ::mallopt(M_ARENA_MAX, 1);
#endif
  const std::string name = argc > 0 ? std::filesystem::path(argv[0]).filename().string() : "diloco-syncer";
  CLI::App app{"Holds the global weights of a Decoupled DiLoCo run, merges what learners send, and sends back the result."};
  app.name(name);
  Arguments arguments;
  try {
    describe(app, arguments);
    app.parse(argc, argv);
    if (!app.remaining().empty()) refuse_extra(app, app.remaining().front());
    resolve(arguments);
    if (!arguments.merge_device.empty()) {
      if (!open_device) throw ConfigError("--merge-device needs torch, which this program does not load; run `diloco syncer` with the same options");
      arguments.syncer.merge_device = open_device(arguments.merge_device, arguments.syncer);
    }
    return serve(std::move(arguments));
  } catch (const CLI::Success& wanted) {  // --help, --version
    return app.exit(wanted);
  } catch (const CLI::Error& error) {
    std::fprintf(stderr, "%s: error: %s; --help lists every option\n", name.c_str(), error.what());
    return kBadArguments;
  } catch (const ConfigError& error) {
    std::fprintf(stderr, "%s: error: %s\n", name.c_str(), error.what());
    return kBadArguments;
  } catch (const std::exception& error) {
    std::fprintf(stderr, "%s: error: %s\n", name.c_str(), error.what());
    return kTroubleAtStart;
  }
}

}  // namespace diloco
