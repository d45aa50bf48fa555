// Key files: what `diloco keygen` writes is accepted, everything else is refused in a sentence that says what to do.
#include <gtest/gtest.h>
#include <sys/stat.h>
#include <unistd.h>

#include <filesystem>
#include <fstream>

#include "diloco/base/errors.h"
#include "diloco/transport/allow_list.h"
#include "transport/transport_fixture.h"

namespace diloco::transport_test {
namespace {

template <typename F>
std::string refused(F call) {
  try {
    call();
  } catch (const ConfigError& error) {
    return error.what();
  }
  return "not refused";
}

void expect_words(const std::string& said, std::initializer_list<const char*> words) {
  for (const char* word : words) EXPECT_NE(said.find(word), std::string::npos) << "'" << word << "' in: " << said;
}

std::string contents(const std::string& path) {
  std::ifstream file(path);
  return {std::istreambuf_iterator<char>(file), {}};
}

class KeyFileTest : public ::testing::Test {
 protected:
  std::string write(const std::string& name, const std::string& text, mode_t mode = 0600) const {
    const std::string path = keys.file(name);
    std::ofstream(path) << text;
    ::chmod(path.c_str(), mode);
    return path;
  }
  std::string refused_pair(const std::string& path) const {
    return refused([&] { read_key_pair(path); });
  }
  Keys keys;
};

TEST_F(KeyFileTest, APairIsWrittenForItsOwnerAloneAndReadBack) {
  struct stat secret {}, open {};
  ASSERT_EQ(::stat(keys.file("learner.secret").c_str(), &secret), 0);
  ASSERT_EQ(::stat(keys.file("learner.public").c_str(), &open), 0);
  EXPECT_EQ(secret.st_mode & 0777, 0600u);
  EXPECT_EQ(open.st_mode & 0133, 0u);
  const KeyPair pair = read_key_pair(keys.file("learner.secret"));
  EXPECT_EQ(contents(keys.file("learner.public")), pair.open + " learner\n");
  EXPECT_EQ(contents(keys.file("learner.public")).find(pair.secret), std::string::npos);
  EXPECT_NE(pair.secret, read_key_pair(keys.file("syncer.secret")).secret);
}

TEST_F(KeyFileTest, KeysAreNeverReplaced) {
  const std::string before = contents(keys.file("learner.secret"));
  expect_words(refused([&] { write_key_files(keys.folder.path(), "learner"); }), {"exists already", "not replaced"});
  std::filesystem::remove(keys.file("learner.public"));
  expect_words(refused([&] { write_key_files(keys.folder.path(), "learner"); }), {"learner.secret", "exists already"});
  EXPECT_EQ(contents(keys.file("learner.secret")), before);
  for (const char* name : {"", "../up", ".hidden", "-x", "a\nb"}) {
    expect_words(refused([&] { write_key_files(keys.folder.path(), name); }), {"expected the id of a learner"});
  }
}

TEST_F(KeyFileTest, ASecretThatOthersMayReadIsRefused) {
  for (const mode_t mode : {0640, 0604, 0644, 0620, 0601}) {
    ::chmod(keys.file("learner.secret").c_str(), mode);
    expect_words(refused_pair(keys.file("learner.secret")), {"can be used by others", "chmod 600", "make new keys"});
  }
}

TEST_F(KeyFileTest, OnlyAFileOfOurOwnCounts) {
  const std::string link = keys.file("link"), pipe = keys.file("pipe");
  std::filesystem::create_symlink(keys.file("learner.secret"), link);
  ASSERT_EQ(::mkfifo(pipe.c_str(), 0600), 0);
  expect_words(refused_pair(link), {"symbolic link", "name the file itself"});
  expect_words(refused_pair(pipe), {"is not a file"});  // and does not wait for somebody to write
  expect_words(refused_pair(keys.folder.path()), {"is not a file"});
  expect_words(refused_pair(keys.file("absent")), {"No such file", "diloco keygen"});
  if (::geteuid() != 0) GTEST_SKIP() << "only root can give a file away";
  ASSERT_EQ(::chown(keys.file("learner.secret").c_str(), 12345, 0), 0);
  expect_words(refused_pair(keys.file("learner.secret")), {"belongs to user 12345", "chown"});
}

TEST_F(KeyFileTest, HalfAPairAndKeysOfTwoPairsAreNamed) {
  const KeyPair one = make_key_pair(), other = make_key_pair();
  expect_words(refused_pair(write("a", "secret " + one.secret + "\n")), {"half a key pair", "without the public key"});
  expect_words(refused_pair(write("b", "public " + one.open + "\n")), {"half a key pair", "without the secret key"});
  expect_words(refused_pair(write("c", "public " + one.open + "\nsecret " + other.secret + "\n")), {"do not belong together"});
  expect_words(refused_pair(write("d", "public " + one.open + "\nsecret " + one.secret.substr(1) + "\n")), {"holds no keys"});
  expect_words(refused_pair(write("e", contents(keys.file("learner.public")))), {"holds no keys", ".secret file"});
  expect_words(refused_pair(write("f", "")), {"holds no keys"});
}

TEST_F(KeyFileTest, BothFilesOrNeither) {
  const std::string own = keys.file("learner.secret"), syncer = keys.file("syncer.public");
  EXPECT_FALSE(read_client_keys({}));
  EXPECT_TRUE(read_client_keys({own, syncer}));
  expect_words(refused([&] { read_client_keys({own, ""}); }), {"got only key_file"});
  expect_words(refused([&] { read_client_keys({"", syncer}); }), {"got only syncer_key_file"});
  expect_words(refused([&] { read_client_keys({own, keys.file("syncer.secret")}); }), {"no public key", ".public file"});
  EXPECT_FALSE(read_server_keys("", ""));
  expect_words(refused([&] { read_server_keys(own, ""); }), {"got only --key-file"});
  expect_words(refused([&] { read_server_keys("", syncer); }), {"got only --allow-list"});
}

TEST_F(KeyFileTest, CommentsAndSpacesAreNoPartOfAnAllowList) {
  const std::string a = "abcd#" + make_key_pair().open.substr(5), b = make_key_pair().open;
  const std::vector<std::pair<std::string, std::string>> ids = {
      {"alice  # gpu box", "alice"}, {"alice\t#gpu", "alice"}, {"alice #", "alice"}, {"a#b", "a#b"}, {"node #1 # old", "node #1"}, {"#x", "#x"}};
  for (const auto& [typed, id] : ids) {
    const AllowList list(write("allowed", "\xEF\xBB\xBF#team a\r  # indented\n\t" + a + " " + typed + "\r\n#" + b + " bob\n", 0644));
    ASSERT_TRUE(list.ids_of(a)) << typed;
    EXPECT_EQ(*list.ids_of(a), id);
    EXPECT_EQ(list.ids_of(b), nullptr);
  }
  expect_words(refused([&] { AllowList{write("bad", a + " # alice\n", 0644)}; }), {"the learner id is missing"});
}

TEST_F(KeyFileTest, AnAllowListIsTheLearnersPublicFiles) {
  const std::string a = make_key_pair().open, b = make_key_pair().open;
  const AllowList list(write("allowed", "# machines of the lab\n\n" + a + " node 7 \n" + b + "\tpool-*\r\n", 0644));
  ASSERT_TRUE(list.ids_of(a) && list.ids_of(b));
  EXPECT_EQ(*list.ids_of(a), "node 7");
  EXPECT_EQ(*list.ids_of(b), "pool-*");
  EXPECT_EQ(list.ids_of(make_key_pair().open), nullptr);
  EXPECT_EQ(list.ids_of(""), nullptr);

  const auto refusal = [&](const std::string& text, mode_t mode = 0644) {
    return refused([&] { AllowList{write("bad", text, mode)}; });
  };
  expect_words(refusal(a + " x\n" + a + " y\n"), {"line 2", "on an earlier line"});
  expect_words(refusal("x\n"), {"line 1", "not a key"});
  expect_words(refusal(a + "\n"), {"line 1", "the learner id is missing"});
  expect_words(refusal("# nobody\n"), {"names no key"});
  expect_words(refusal(a + " x\n", 0666), {"can be changed by others", "chmod 644"});
}

}  // namespace
}  // namespace diloco::transport_test
