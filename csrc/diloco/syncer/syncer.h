// The syncer shell: joins SyncerCore, a transport, worker threads and a clock. The native program, `diloco syncer` and
// diloco.Syncer in Python are this same class.
//
// Threads: one I/O thread owns core and transport; `merge_threads` workers run screens and merges. Public methods may
// be called from any thread; none of them calls Python.
#pragma once

#include <functional>
#include <memory>
#include <string>
#include <vector>

#include "diloco/base/settings.h"
#include "diloco/base/shard.h"
#include "diloco/core/syncer_core.h"
#include "diloco/merge/merge.h"
#include "diloco/syncer/capture.h"
#include "diloco/syncer/hosting.h"
#include "diloco/syncer/offload.h"
#include "diloco/transport/transport.h"

namespace diloco {

struct FigureReport;

struct SyncerOptions {
  Settings settings;
  Shard shard;
  std::string bind = "127.0.0.1:0";  // kernel-chosen port; endpoint() tells
  bool insecure = false;             // allow a bind off loopback without keys
  std::string key_file, allow_list;  // the syncer's .secret file, and who may connect; both or neither
  unsigned merge_threads = 0;  // 0: one for every core
  MergeDevice merge_device;
  std::string event_log;             // file, appended; "" = none
  std::string state_dir;             // where the global weights are stored; "" = nowhere
  std::string from_snapshot;         // folder of `diloco snapshot` to begin from, unless state_dir has a run; "" = none
  bool clear_momentum = false;       // that of the snapshot
  CaptureOptions capture;            // payloads of what the event log tells of, for `diloco replay`
  std::string endpoint_file;         // written with the real endpoint once bound; "" = none
  std::string timeline, site;        // these and the next two are as in SyncerCoreOptions
  bool launched = false, awaits_weights = false;
  HostingOptions hosting;
  Seconds shutdown_s = 10.0;         // how long stop() lets open rounds finish
  // Given every log line (level, text), on the I/O thread; null = stderr in one line format.
  std::function<void(LogLevel, const std::string&)> log;
  // Called at most once, on the I/O thread, when only a new process can get the merge device back and the state is being stored, or when
  // a hosted shard's lease has expired. It must not wait. Null where nothing would start that process.
  std::function<void()> restart;
};

class Syncer {
 public:
  // Takes up what state_dir has, and binds at once. Throws ConfigError / TransportError / StorageError.
  explicit Syncer(SyncerOptions options, std::unique_ptr<ServerTransport> transport = nullptr);
  ~Syncer();  // stop(0)
  Syncer(const Syncer&) = delete;

  std::string endpoint() const;
  std::string status_json();          // asks the I/O thread; always answers
  void recall_figures(const FigureReport& earlier);  // The status shows them until newer ones come.
  void stop(Seconds shutdown_s);      // finish open rounds or give up; idempotent; joins all threads
  bool running() const;
  // Dense f32 copy of the global weights, per tensor of layout(), or empty while not initialised.
  std::vector<std::vector<float>> weights();
  Layout layout();

 private:
  struct Impl;
  std::unique_ptr<Impl> impl_;
};

// Adds to the user's settings those of the stored run, or the default preset (base/run_settings.h), and validates them.
void complete_settings(SyncerOptions& options);

// The whole command-line program, shared by the native binary and `diloco syncer`. Blocks until SIGTERM/SIGINT.
// Returns the exit status: 0 after SIGTERM, 2 for bad arguments, 1 for trouble at start (port in use) or a lost merge device.
// Without `open_device`, which needs torch, it refuses --merge-device.
using OpenMergeDevice = MergeDevice (*)(const std::string& name, const SyncerOptions& options);
int run_syncer_program(int argc, char** argv, OpenMergeDevice open_device = nullptr);

}  // namespace diloco
