// A run with keys: who may join, under which name, and what a learner with the wrong ones is told.
#include <gtest/gtest.h>

#include <fstream>

#include "diloco/base/errors.h"
#include "diloco/client/status_query.h"
#include "learner/bowl.h"
#include "scratch_dir.h"

namespace diloco {
namespace {

using namespace testing;

struct KeyedRun : ::testing::Test {
  KeyedRun() {
    for (const char* name : {"syncer", "a", "stranger"}) write_key_files(folder.path(), name);
    std::ifstream own(file("a.public"));
    std::ofstream(file("allowed")) << own.rdbuf();
  }
  std::string file(const std::string& name) const { return folder.path() + "/" + name; }
  KeyFiles keys_of(const std::string& name) const { return {file(name + ".secret"), file("syncer.public")}; }
  void serve(bool with_keys = true, const std::string& bind = "127.0.0.1:0") {
    syncer.reset();
    SyncerOptions options;
    options.settings = small_settings();
    options.bind = bind;
    if (with_keys) options.key_file = file("syncer.secret"), options.allow_list = file("allowed");
    syncer = net.syncer(options);
  }
  std::unique_ptr<Learner> learner(const std::string& id, const KeyFiles& keys) {
    LearnerOptions options = named(id);
    options.keys = keys;
    return net.learner(syncer->endpoint(), options, bowl.store);
  }
  std::string refusal(const std::string& id, const KeyFiles& keys) {
    try {
      learner(id, keys)->join(20);
    } catch (const ConfigError& error) {
      return error.what();
    }
    return "not refused";
  }
  static void expect_words(const std::string& text, std::initializer_list<std::string> words) {
    for (const std::string& word : words) EXPECT_NE(text.find(word), std::string::npos) << word << " in: " << text;
  }

  ScratchDir folder;
  Net net{false};
  Bowl bowl{1.0f};
  std::unique_ptr<Syncer> syncer;
};

TEST_F(KeyedRun, WhoIsOnTheListTrains) {
  serve();
  const auto mine = learner("a", keys_of("a"));
  ASSERT_TRUE(mine->join(20));
  EXPECT_TRUE(train_until(*mine, bowl, 0.1f, [&] { return mine->stats().contributions_merged >= 3; }));
  EXPECT_EQ(mine->stats().trouble, "");
  EXPECT_NE(query_status(syncer->endpoint(), 20, keys_of("a")).find("\"a\""), std::string::npos);
  EXPECT_THROW(query_status(syncer->endpoint(), 20), TransportError);
}

TEST_F(KeyedRun, ShortConnectionsInARowAreAllServed) {
  serve();
  for (int i = 0; i < 200; ++i) ASSERT_NO_THROW(query_status(syncer->endpoint(), 4, keys_of("a"))) << i;
}

TEST_F(KeyedRun, KeysThatDoNotFitAreAnErrorAtTheStart) {
  serve();
  expect_words(refusal("stranger", keys_of("stranger")), {"refused learner 'stranger' (key)", "is not on the allow-list"});
  expect_words(refusal("a", {file("a.secret"), file("stranger.public")}), {"wrong server key"});
  expect_words(refusal("a", {}), {"wants keys, and none were given here"});
  serve(false);
  expect_words(refusal("a", keys_of("a")), {"uses none"});
}

TEST_F(KeyedRun, AKeyStandsForItsLearnerAlone) {
  serve();
  expect_words(refusal("b", keys_of("a")), {"refused learner 'b' (key)", "'b', but its key is for 'a'"});
}

TEST_F(KeyedRun, AnOperatorAsksAndIsNoLearner) {
  write_key_files(folder.path(), "@operator");
  std::ifstream own(file("@operator.public"));
  std::ofstream(file("allowed"), std::ios::app) << own.rdbuf();
  serve();
  EXPECT_NE(query_status(syncer->endpoint(), 20, keys_of("@operator")).find("learners"), std::string::npos);
  for (const char* id : {"a", "@operator"}) expect_words(refusal(id, keys_of("@operator")), {"is for '@operator'"});
}

// What was right before can be right again: its syncer came back without it on the list, and then with it.
TEST_F(KeyedRun, ALearnerOfTheRunTrainsOnWhileItIsLockedOut) {
  serve();
  const std::string endpoint = syncer->endpoint();
  const auto mine = learner("a", keys_of("a"));
  ASSERT_TRUE(mine->join(20));
  const std::string list = file("allowed");
  std::ifstream own(file("a.public")), other(file("stranger.public"));
  std::ofstream(list) << other.rdbuf();
  serve(true, endpoint);
  EXPECT_TRUE(train_until(*mine, bowl, 0.1f, [&] { return mine->stats().trouble.find("allow-list") != std::string::npos; }))
      << mine->stats().trouble;
  EXPECT_EQ(mine->stats().state, "away");
  std::ofstream(list) << own.rdbuf();
  EXPECT_TRUE(train_until(*mine, bowl, 0.1f, [&] { return mine->stats().state == "training"; })) << mine->stats().trouble;
  EXPECT_EQ(mine->stats().trouble, "");
}

TEST_F(KeyedRun, OffLoopbackTakesKeysOrSaysSo) {
  const auto start = [&](auto change) {
    SyncerOptions options;
    options.settings = small_settings();
    options.bind = "0.0.0.0:0";
    change(options);
    try {
      net.syncer(options);
    } catch (const ConfigError& error) {
      return std::string(error.what());
    }
    return std::string("started");
  };
  expect_words(start([](SyncerOptions&) {}), {"can be reached from other machines", "diloco keygen", "--insecure"});
  EXPECT_EQ(start([](SyncerOptions& options) { options.insecure = true; }), "started");
  const auto keyed = [&](SyncerOptions& options) {
    options.key_file = file("syncer.secret");
    options.allow_list = file("allowed");
  };
  EXPECT_EQ(start(keyed), "started");
  expect_words(start([&](SyncerOptions& options) { keyed(options), options.insecure = true; }), {"leave out either"});
  expect_words(start([&](SyncerOptions& options) { options.key_file = file("syncer.secret"); }), {"got only --key-file"});
  expect_words(start([&](SyncerOptions& options) { keyed(options), options.allow_list = file("none"); }), {"No such file"});
}

}  // namespace
}  // namespace diloco
