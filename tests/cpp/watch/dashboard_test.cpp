// The threads and sockets of the dashboard, for the sanitizers. tests/python/watch tests what it shows.
#include "diloco/watch/dashboard.h"

#include <gtest/gtest.h>

#include <atomic>
#include <future>

#include "diloco/syncer/syncer.h"
#include "diloco/watch/http_client.h"

namespace diloco::watch {
namespace {

Endpoint address_in(const std::string& url) { return split_endpoint(url.substr(7, url.size() - 8)); }

TEST(Dashboard, RequestsAreAnsweredWithoutAskingTheSyncer) {
  Syncer syncer({});
  std::atomic<int> asked = 0;
  std::promise<void> sampler_blocked, released;
  const Dashboard dashboard(open_dashboard_port({"127.0.0.1:0", false, ""}, 1), [&] {
    if (++asked == 3) {
      sampler_blocked.set_value();
      released.get_future().wait();
    }
    return syncer.status_json();
  });
  const std::vector<Endpoint> many(40, address_in(dashboard.url()));  // more than it accepts at a time
  const auto answered = [](const ShardAnswer& answer) { return join_shards({answer}).shards.size() == 1; };
  const auto blocked = sampler_blocked.get_future();
  while (blocked.wait_for(std::chrono::milliseconds(50)) != std::future_status::ready) fetch_statuses(many);
  EXPECT_TRUE(std::ranges::any_of(fetch_statuses(many), answered));
  EXPECT_EQ(asked, 3);
  released.set_value();
}

TEST(Dashboard, AShardThatIsSilentOrGoneIsNamed) {
  const HttpServer silent("127.0.0.1:0", false);
  HttpServer busy("127.0.0.1:0", false);
  busy.serve([](const std::string&) { return text_reply(503, "busy"); });
  const Endpoint gone = address_in(HttpServer("127.0.0.1:0", false).url());
  const auto answers = fetch_statuses({address_in(silent.url()), address_in(busy.url()), gone});
  ASSERT_EQ(answers.size(), 3U);
  for (const ShardAnswer& answer : answers) EXPECT_EQ(answer.status, "");
  EXPECT_TRUE(answers[0].error.starts_with("no answer from 127.0.0.1:")) << answers[0].error;
  EXPECT_NE(answers[1].error.find("HTTP status 503"), std::string::npos) << answers[1].error;
  EXPECT_EQ(answers[2].error, "no answer from 127.0.0.1:" + std::to_string(gone.port));
}

}  // namespace
}  // namespace diloco::watch
