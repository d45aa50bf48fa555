#include "diloco/transport/keys.h"

#include <fcntl.h>
#include <fmt/format.h>
#include <sys/stat.h>
#include <unistd.h>
#include <zmq.h>

#include <array>
#include <cerrno>
#include <cstdint>
#include <cstring>
#include <map>
#include <mutex>
#include <sstream>
#include <utility>

#include "diloco/base/descriptor.h"
#include "diloco/base/errors.h"
#include "diloco/base/text_file.h"
#include "diloco/base/typed_text.h"

namespace diloco {
namespace {

constexpr std::size_t kKeyCharacters = 40;
constexpr std::size_t kLargestFile = 1 << 20;  // an allow-list of some ten thousand keys
using KeyText = std::array<char, kKeyCharacters + 1>;

[[noreturn]] void refuse(const std::string& path, const std::string& problem) {
  throw ConfigError("key file '" + path + "' " + problem);
}

std::string octal(mode_t mode) { return fmt::format("0{:o}", mode & 07777); }

void write_new_file(const std::string& path, mode_t mode, const std::string& text) {
  const Descriptor file(::open(path.c_str(), O_WRONLY | O_CREAT | O_EXCL | O_NOFOLLOW | O_CLOEXEC, mode));
  if (file.get() < 0 && errno == EEXIST) {
    refuse(path, "exists already and is not replaced: peers that know its keys would be locked out; choose another name or folder");
  }
  if (file.get() < 0) refuse(path, std::string("cannot be written: ") + std::strerror(errno) + "; choose a folder you may write");
  const bool written = ::write(file.get(), text.data(), text.size()) == static_cast<ssize_t>(text.size());
  if (written && ::fsync(file.get()) == 0) return;
  const int error = errno;
  ::unlink(path.c_str());
  refuse(path, std::string("cannot be written: ") + std::strerror(error));
}

std::string read_syncer_key(const std::string& path) {
  std::istringstream text(read_guarded_file(path, false));
  for (std::string line; std::getline(text, line);) {
    const KeyLine read = split_key_line(line);
    if (is_key(read.key)) return read.key;
    if (!read.key.empty()) break;
  }
  refuse(path, "has no public key: expected the syncer's .public file, which begins with 40 characters of Z85 text; "
               "`diloco keygen syncer` made it beside the syncer's .secret file, which stays with the syncer");
}

}  // namespace

bool is_key(const std::string& text) {
  std::array<std::uint8_t, 32> bytes;
  return text.size() == kKeyCharacters && zmq_z85_decode(bytes.data(), text.c_str()) != nullptr;
}

KeyLine split_key_line(std::string_view line) {
  line = trimmed(line);
  const std::string key(line.substr(0, line.find_first_of(" \t")));
  if (key.starts_with('#') && !is_key(key)) return {};
  const std::string_view rest = trimmed(line.substr(key.size()));
  const auto blank = [&](std::size_t at) { return at == rest.size() || rest[at] == ' ' || rest[at] == '\t'; };
  for (std::size_t at = rest.find('#'); at != std::string_view::npos; at = rest.find('#', at + 1)) {
    const bool number = !blank(at + 1) && rest[at + 1] >= '0' && rest[at + 1] <= '9';
    if (at == 0 ? blank(1) : blank(at - 1) && !number) return {key, std::string(trimmed(rest.substr(0, at)))};
  }
  return {key, std::string(rest)};
}

KeyPair make_key_pair() {
  KeyText open{}, secret{};
  if (zmq_curve_keypair(open.data(), secret.data()) != 0) {
    throw ConfigError(std::string("this libzmq makes no keys (") + zmq_strerror(zmq_errno()) +
                      "): expected one built with CURVE, as distributions ship it");
  }
  return {open.data(), secret.data()};
}

std::string read_guarded_file(const std::string& path, bool secret) {
  // Without waiting for the other end, should it be a pipe; what is checked is what is read.
  const Descriptor file(::open(path.c_str(), O_RDONLY | O_NOFOLLOW | O_NONBLOCK | O_CLOEXEC));
  if (file.get() < 0 && errno == ELOOP) refuse(path, "is a symbolic link: name the file itself");
  if (file.get() < 0) refuse(path, std::string("cannot be read: ") + std::strerror(errno) + "; `diloco keygen` makes keys");
  struct stat info {};
  if (::fstat(file.get(), &info) != 0 || !S_ISREG(info.st_mode)) refuse(path, "is not a file");
  if (info.st_uid != ::geteuid() && info.st_uid != 0) {
    refuse(path, "belongs to user " + std::to_string(info.st_uid) + ", and this process is user " +
                     std::to_string(::geteuid()) + ": expected a file of its own; chown it, or run as that user");
  }
  if (secret && (info.st_mode & 077) != 0) {
    refuse(path, "can be used by others (mode " + octal(info.st_mode) + "): expected 0600; chmod 600 it, and if others may have "
                 "read it, make new keys with `diloco keygen`. A mounted bucket or share may ignore chmod, so keep keys on another disk");
  }
  if ((info.st_mode & 022) != 0) {
    refuse(path, "can be changed by others (mode " + octal(info.st_mode) + "): expected 0644 or less; chmod 644 it, and look "
                 "whether its keys are yours");
  }
  if (info.st_size > static_cast<off_t>(kLargestFile)) refuse(path, "is larger than 1 MiB, which no list of keys is");
  std::string text(static_cast<std::size_t>(info.st_size), '\0');
  const ssize_t got = ::read(file.get(), text.data(), text.size());
  if (got < 0) refuse(path, std::string("cannot be read: ") + std::strerror(errno));
  text.resize(static_cast<std::size_t>(got));
  return plain_text(text, "key file '" + path + "'");
}

KeyPair read_key_pair(const std::string& path) { return parse_key_pair(read_guarded_file(path, true), path); }

KeyPair parse_key_pair(const std::string& contents, const std::string& path) {
  std::istringstream text(contents);
  KeyPair pair;
  for (std::string line; std::getline(text, line);) {
    const auto [word, key] = split_key_line(line);
    const std::string name = lower_case(word);
    if (name == "public") pair.open = key;
    if (name == "secret") pair.secret = key;
  }
  constexpr const char* kWanted = "expected the .secret file of `diloco keygen`, with the lines `public KEY` and `secret KEY`";
  if (pair.open.empty() != pair.secret.empty()) {
    refuse(path, std::string("is half a key pair, without the ") + (pair.open.empty() ? "public" : "secret") + " key: " + kWanted);
  }
  if (!is_key(pair.open) || !is_key(pair.secret)) refuse(path, std::string("holds no keys: ") + kWanted);
  KeyText derived{};
  if (zmq_curve_public(derived.data(), pair.secret.c_str()) != 0 || pair.open != derived.data()) {
    refuse(path, std::string("has a public and a secret key that do not belong together: ") + kWanted + ", as it was written");
  }
  return pair;
}

std::optional<ClientKeys> read_client_keys(const KeyFiles& files) {
  if (files.own.empty() && files.syncer.empty()) return std::nullopt;
  if (files.own.empty() || files.syncer.empty()) {
    throw ConfigError(std::string("keys: expected both or neither of key_file (DILOCO_KEY_FILE), whose owner connects, and "
                                  "syncer_key_file (DILOCO_SYNCER_KEY_FILE), the syncer's .public file; got only ") +
                      (files.own.empty() ? "syncer_key_file" : "key_file"));
  }
  static std::mutex mutex;
  static std::map<std::pair<std::string, std::string>, ClientKeys> last_read;
  const std::lock_guard lock(mutex);
  try {
    return last_read[{files.own, files.syncer}] = ClientKeys{read_key_pair(files.own), read_syncer_key(files.syncer)};
  } catch (const ConfigError&) {
    const auto known = last_read.find({files.own, files.syncer});
    if (known == last_read.end() || (::access(files.own.c_str(), F_OK) == 0 && ::access(files.syncer.c_str(), F_OK) == 0)) throw;
    return known->second;
  }
}

std::optional<ServerKeys> read_server_keys(const std::string& key_file, const std::string& allow_list) {
  if (key_file.empty() && allow_list.empty()) return std::nullopt;
  if (key_file.empty() || allow_list.empty()) {
    throw ConfigError(std::string("keys: expected both or neither of --key-file (the syncer's own .secret file) and --allow-list "
                                  "(the .public files of all peers that may connect, in one file); got only ") +
                      (key_file.empty() ? "--allow-list" : "--key-file"));
  }
  return ServerKeys{read_key_pair(key_file), allow_list};
}

std::string write_key_files(const std::string& folder, const std::string& name) {
  const bool ordinary = !name.empty() && name.size() <= 64 && name.front() != '.' && name.front() != '-' &&
                        name.find_first_of("/\n\r\t\\") == std::string::npos && name.find('\0') == std::string::npos;
  if (!ordinary) {
    throw ConfigError("expected the id of a learner, or 'syncer', as a name of files: 1 to 64 bytes without slashes, not "
                      "beginning with '.' or '-'; got '" + name + "'");
  }
  const KeyPair pair = make_key_pair();
  if (const std::string read = split_key_line(pair.open + " " + name).rest; read != trimmed(name)) {
    throw ConfigError("an allow-list would read '" + name + "' as '" + read + "' and a comment; choose a name without ' #'");
  }
  const std::string stem = folder + "/" + name;
  if (::access((stem + ".public").c_str(), F_OK) == 0) {
    refuse(stem + ".public", "exists already and is not replaced; choose another name or folder");
  }
  write_new_file(stem + ".secret", 0600, "public " + pair.open + "\nsecret " + pair.secret + "\n");
  write_new_file(stem + ".public", 0644, pair.open + " " + name + "\n");
  return pair.open;
}

}  // namespace diloco
