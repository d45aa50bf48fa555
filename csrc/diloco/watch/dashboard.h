// What `diloco-syncer --http` serves: the dashboard, the view of the run behind it, this shard's status, and its Prometheus metrics.
//
// Threads: a sampler asks the syncer and the other shards about once a second and prepares every reply. The server's thread only
// sends prepared replies, so no request ever reaches the syncer's I/O thread.
#pragma once

#include <functional>
#include <future>
#include <map>
#include <memory>
#include <mutex>
#include <string>
#include <thread>
#include <vector>

#include "diloco/transport/endpoint.h"
#include "diloco/watch/http_server.h"
#include "diloco/watch/run_view.h"
#include "diloco/watch/snapshot_finder.h"

namespace diloco::watch {

struct HttpOptions {
  std::string address;      // HOST:PORT; "" = no server
  bool is_public = false;   // allow an address off loopback
  std::string shards;       // the HTTP addresses of the other shards, separated by commas
  std::string record = {};  // the directory of record.h; "" = none

  std::string run_directory = {};  // where snapshot_finder.h looks; "" = in `record`
};

// The port and the checked options. It is made before the syncer, so that a wrong option is refused before anything is stored.
struct DashboardPort {
  std::unique_ptr<HttpServer> server;  // null without an address
  std::vector<Endpoint> other_shards;
  std::string record, run_directory;
  bool is_relayed = false;  // The status comes from another site, so it is asked for less often, and may fail from the start.
};
// Throws ConfigError and TransportError.
DashboardPort open_dashboard_port(const HttpOptions& options, std::size_t shard_count);

class Dashboard {
 public:
  // `status` returns the syncer's status as JSON text. It is called here, and then on the sampler's thread until finish() returns.
  // `recall` is called here, with the last metrics of the record.
  Dashboard(
      DashboardPort port, std::function<std::string()> status, std::function<void(const std::string&)> warn = [](const std::string&) {},
      const std::function<void(const FigureReport&)>& recall = [](const FigureReport&) {});
  ~Dashboard();
  Dashboard(const Dashboard&) = delete;

  void finish();  // takes the last sample, and stores the record
  std::string url() const { return port_.server->url(); }

 private:
  void keep_sampling(Seconds pause, const std::future<void>& stop);
  Seconds sample();  // returns the pause before the next one
  void store();
  bool store_is_due() const;
  HttpReply reply_to(const std::string& path);

  std::function<std::string()> status_;
  std::function<void(const std::string&)> warn_;
  RunView view_;  // the sampler's, like the next four lines
  SnapshotFinder snapshots_;
  std::string view_text_, stored_curves_;
  TimePoint stored_at_ = 0.0;
  bool store_failed_ = false;

  std::mutex mutex_;  // guards the next three
  std::map<std::string, HttpReply> prepared_;
  TimePoint stale_at_ = 0.0;
  std::string trouble_;

  std::promise<void> stop_;

  DashboardPort port_;  // after what its thread uses
  std::thread sampler_;
};

}  // namespace diloco::watch
