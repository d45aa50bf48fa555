// Connections with keys: who gets in, as whom, and what both sides are told when somebody does not.
#include <gtest/gtest.h>

#include <filesystem>
#include <fstream>

#include "diloco/base/errors.h"
#include "diloco/transport/zmq_common.h"
#include "transport/transport_fixture.h"

namespace diloco::transport_test {
namespace {

class Curve : public ::testing::Test {
 protected:
  static std::unique_ptr<ServerNode> serve(const std::optional<ServerKeys>& server) {
    return std::make_unique<ServerNode>(make_zmq_server({}, server));
  }
  static std::unique_ptr<ClientNode> dial(ServerNode& server, const std::optional<ClientKeys>& client) {
    return std::make_unique<ClientNode>(make_zmq_client(server.endpoint, {}, client));
  }
  // What the client is told, having been turned away for good.
  std::string refusal(ServerNode& server, const std::optional<ClientKeys>& client_keys) {
    const auto client = dial(server, client_keys);
    (*client)->connect(Channel::kControl);
    EXPECT_TRUE(run_until({&server, client.get()}, [&] { return !client->disconnected.empty(); }, 10));
    if (client->disconnected.empty()) return {};
    EXPECT_TRUE(client->connected.empty());
    EXPECT_TRUE(client->disconnected[0].refused) << client->disconnected[0].why;
    return client->disconnected[0].why;
  }

  Keys keys;
};

TEST_F(Curve, AnAdmittedPeerIsKnownByTheIdsOfItsKey) {
  const auto server = serve(keys.server());
  const auto client = dial(*server, keys.client());
  (*client)->connect(Channel::kControl);
  ASSERT_TRUE(run_until({server.get(), client.get()}, [&] { return !client->connected.empty(); }));
  ASSERT_TRUE((*client)->send(Channel::kControl, frame(MessageType::kHello, "hello", 1)));
  ASSERT_TRUE(run_until({server.get(), client.get()}, [&] { return !server->frames.empty(); }));
  EXPECT_EQ(server->frames[0].admitted_as, "learner");
  EXPECT_EQ(text_of(server->frames[0]), "hello");
  EXPECT_TRUE(server->turned_away.empty());
}

TEST_F(Curve, EveryMismatchIsNamedOnBothSides) {
  write_key_files(keys.folder.path(), "stranger");
  const ClientKeys stranger = *read_client_keys({keys.file("stranger.secret"), keys.file("syncer.public")});
  ClientKeys misled = keys.client();
  misled.syncer = stranger.own.open;
  struct Case {
    std::optional<ServerKeys> server;
    std::optional<ClientKeys> client;
    std::string client_hears, server_says;
  };
  const std::vector<Case> cases = {
      {keys.server(), stranger, "is not on the allow-list of the syncer", "`" + stranger.own.open + " LEARNER_ID`"},
      {keys.server(), misled, "wrong server key", "has the wrong public key for this syncer"},
      {keys.server(), std::nullopt, "wants keys, and none were given here", "it uses no keys"},
      {std::nullopt, keys.client(), "uses none: start it with --key-file", "it uses keys, but this syncer has none"}};
  for (const Case& one : cases) {
    const auto server = serve(one.server);
    // A peer that hangs up before libzmq has looked at its greeting is one that went, to the syncer.
    for (int tries = 0; tries < 20 && server->turned_away.empty(); ++tries) {
      const std::string heard = refusal(*server, one.client);
      EXPECT_NE(heard.find(one.client_hears), std::string::npos) << heard;
      run_until({server.get()}, [&] { return !server->turned_away.empty(); }, 0.5);
    }
    ASSERT_FALSE(server->turned_away.empty()) << one.server_says;
    EXPECT_NE(server->turned_away[0].text.find(one.server_says), std::string::npos) << server->turned_away[0].text;
    EXPECT_EQ((*server)->counters().turned_away, 1u);
    EXPECT_TRUE(server->frames.empty());
    EXPECT_TRUE(server->gone.empty());
  }
}

TEST_F(Curve, NobodyThereIsNoRefusal) {
  std::string endpoint;
  {
    const auto server = serve(keys.server());
    endpoint = server->endpoint;
  }
  ClientNode client(make_zmq_client(endpoint, {}, keys.client()));
  client->connect(Channel::kControl);
  ASSERT_TRUE(run_until({&client}, [&] { return !client.disconnected.empty(); }));
  EXPECT_FALSE(client.disconnected[0].refused);
  EXPECT_NE(client.disconnected[0].why.find("connection refused"), std::string::npos) << client.disconnected[0].why;
}

TEST_F(Curve, TheAllowListCountsAsItIsNowAndABrokenOneNotAtAll) {
  const auto server = serve(keys.server());
  write_key_files(keys.folder.path(), "second");
  const ClientKeys second = *read_client_keys({keys.file("second.secret"), keys.file("syncer.public")});
  EXPECT_NE(refusal(*server, second).find("allow-list"), std::string::npos);

  const std::string list = keys.file("learner.public");
  std::ofstream(list, std::ios::app) << second.own.open << " pool-*\n";
  const auto client = dial(*server, second);
  (*client)->connect(Channel::kControl);
  ASSERT_TRUE(run_until({server.get(), client.get()}, [&] { return !client->connected.empty(); }));
  ASSERT_TRUE((*client)->send(Channel::kControl, frame(MessageType::kHello, "", 1)));
  ASSERT_TRUE(run_until({server.get(), client.get()}, [&] { return !server->frames.empty(); }));
  EXPECT_EQ(server->frames[0].admitted_as, "pool-*");

  std::ofstream(list) << "nonsense\n";
  const auto third = dial(*server, second);
  (*third)->connect(Channel::kControl);
  ASSERT_TRUE(run_until({server.get(), third.get()}, [&] { return !third->connected.empty(); }));

  // Who is taken off it is cut, and nobody else.
  std::ofstream(list) << keys.client().own.open << " learner\n";
  ASSERT_TRUE(run_until({server.get(), client.get()}, [&] { return !client->disconnected.empty(); }));
  ASSERT_TRUE(run_until({server.get()}, [&] { return !server->gone.empty(); }));
  EXPECT_NE(server->gone[0].why.find("taken off the allow-list"), std::string::npos) << server->gone[0].why;

  std::filesystem::remove(list);  // what cannot be read lets nobody new in who was not in before
  write_key_files(keys.folder.path(), "fourth");
  const ClientKeys fourth = *read_client_keys({keys.file("fourth.secret"), keys.file("syncer.public")});
  EXPECT_NE(refusal(*server, fourth).find("allow-list"), std::string::npos);
}

TEST(ZmqVersion, OneWithHolesBeforeTheKeysIsRefused) {
  EXPECT_THROW(zmq_detail::check_zmq_version(4, 3, 1), ConfigError);
  EXPECT_THROW(zmq_detail::check_zmq_version(4, 2, 9), ConfigError);
  EXPECT_NO_THROW(zmq_detail::check_zmq_version(4, 3, 3));
  EXPECT_NO_THROW(zmq_detail::check_zmq_version(5, 0, 0));
  EXPECT_NE(zmq_version_text().find("(curve)"), std::string::npos);
}

}  // namespace
}  // namespace diloco::transport_test
