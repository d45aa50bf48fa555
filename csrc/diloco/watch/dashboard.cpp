#include "diloco/watch/dashboard.h"

#include <fmt/format.h>
#include <pthread.h>

#include <algorithm>
#include <chrono>
#include <utility>

#include "diloco/base/amounts.h"
#include "diloco/base/clock.h"
#include "diloco/base/errors.h"
#include "diloco/transport/transport.h"
#include "diloco/watch/http_client.h"
#include "diloco/watch/page.h"
#include "diloco/watch/prometheus.h"
#include "diloco/watch/record.h"

namespace diloco::watch {
namespace {

constexpr Seconds kStaleAfter = 15.0;  // without the sample that was due
constexpr Seconds kRelayEvery = 4.0;
constexpr Seconds kStoreEvery = 30.0;
constexpr Seconds kStoreCurvesEvery = 3.0;  // A metric may be the only one in hours, so a killed syncer should not take it along.

HttpReply prepared(const char* type, std::string_view body) { return {200, type, std::make_shared<const std::string>(body)}; }

const std::map<std::string, HttpReply>& page_files() {
  static const std::map<std::string, HttpReply> files{{"/", prepared("text/html", kPageHtml)},
                                                      {"/dashboard.css", prepared("text/css", kPageCss)},
                                                      {"/dashboard.js", prepared("text/javascript", kPageJs)}};
  return files;
}

std::vector<Endpoint> other_shards(const std::string& list, std::size_t shard_count) {
  std::vector<Endpoint> shards;
  if (list.empty()) return shards;
  try {
    for (const std::string& address : parse_endpoints(list)) shards.push_back(split_endpoint(address));
  } catch (const ConfigError& error) {
    throw ConfigError(fmt::format("--http-shards: {}", error.what()));
  }
  if (shards.size() + 1 == shard_count) return shards;
  throw ConfigError(fmt::format("--http-shards: expected the --http {} of the {}, got {}; check it against --shard",
                                shard_count == 2 ? "address" : "addresses", count_text(shard_count - 1, "other shard"), shards.size()));
}

}  // namespace

DashboardPort open_dashboard_port(const HttpOptions& options, std::size_t shard_count) {
  if (options.address.empty()) return {};
  std::vector<Endpoint> shards = other_shards(options.shards, shard_count);
  return {std::make_unique<HttpServer>(options.address, options.is_public), std::move(shards), options.record,
          options.run_directory.empty() ? options.record : options.run_directory};
}

Dashboard::Dashboard(DashboardPort port, std::function<std::string()> status, std::function<void(const std::string&)> warn,
                     const std::function<void(const FigureReport&)>& recall)
    : status_(std::move(status)), warn_(std::move(warn)), port_(std::move(port)) {
  if (const std::string fault = port_.record.empty() ? "" : restore_record(port_.record, view_); !fault.empty()) warn_(fault);
  const Seconds pause = port_.is_relayed ? 0.0 : sample();
  recall(view_.curves().newest());
  port_.server->serve([this](const std::string& path) { return reply_to(path); });
  sampler_ = std::thread(&Dashboard::keep_sampling, this, pause, stop_.get_future());
}

Dashboard::~Dashboard() { finish(); }

void Dashboard::finish() {
  if (!sampler_.joinable()) return;
  stop_.set_value();
  sampler_.join();
  if (port_.record.empty()) return;
  try {
    sample();
  } catch (const std::exception& error) {
    warn_(fmt::format("the report lacks the last seconds of the run: {}", error.what()));
  }
  store();
}

void Dashboard::store() {
  if (port_.record.empty()) return;
  stored_at_ = monotonic_now();
  try {
    stored_curves_ = view_.curves().json_text();
    store_record(port_.record, view_text_);
    store_failed_ = false;
  } catch (const std::exception& error) {
    if (!std::exchange(store_failed_, true)) warn_(fmt::format("the history of the run is not kept for now: {}", error.what()));
  }
}

bool Dashboard::store_is_due() const {
  const Seconds age = monotonic_now() - stored_at_;
  return age >= kStoreEvery || (age >= kStoreCurvesEvery && view_.curves().json_text() != stored_curves_);
}

void Dashboard::keep_sampling(Seconds pause, const std::future<void>& stop) {
  ::pthread_setname_np(::pthread_self(), "diloco-watch");
  while (stop.wait_for(std::chrono::duration<double>(pause)) == std::future_status::timeout) {
    try {
      pause = sample();
      if (store_is_due()) store();
    } catch (const std::exception& error) {  // the run matters more than its dashboard
      pause = std::max(pause, 1.0);
      const std::lock_guard lock(mutex_);
      trouble_ = error.what();
    }
  }
}

Seconds Dashboard::sample() {
  const auto snapshots = port_.run_directory.empty() ? std::vector<SnapshotFolder>() : snapshots_.look(port_.run_directory);
  std::vector<ShardAnswer> answers = fetch_statuses(port_.other_shards);
  const std::string status = status_();
  const Seconds pause = std::max(pause_between_statuses(status.size()), port_.is_relayed ? kRelayEvery : 0.0);
  answers.insert(answers.begin(), {status, ""});
  view_text_ = view_.update(answers, monotonic_now(), snapshots);
  std::map<std::string, HttpReply> replies{{kStatusPath, prepared("application/json", status)},
                                           {"/metrics", prepared("text/plain; version=0.0.4", prometheus_text(status))},
                                           {"/view.json", prepared("application/json", view_text_)}};
  const std::lock_guard lock(mutex_);
  prepared_.swap(replies);
  trouble_.clear();
  stale_at_ = monotonic_now() + pause + kStaleAfter;
  return pause;
}

HttpReply Dashboard::reply_to(const std::string& path) {
  if (const auto file = page_files().find(path); file != page_files().end()) return file->second;
  const std::lock_guard lock(mutex_);
  if (monotonic_now() > stale_at_) {
    return text_reply(503, fmt::format("There is no recent status: {}.\n", trouble_.empty() ? "the syncer does not answer" : trouble_));
  }
  const auto found = prepared_.find(path);
  return found != prepared_.end() ? found->second : text_reply(404, "Expected the path /, /metrics, /status.json or /view.json.\n");
}

}  // namespace diloco::watch
