// Keys of encrypted connections, and the files they are kept in. libzmq encrypts and authenticates with CURVE
// (https://rfc.zeromq.org/spec/26); a key is 40 characters of Z85 text, as libzmq writes it.
//
// `diloco keygen NAME` writes
//   NAME.secret   both keys, for its owner alone: the lines `public KEY` and `secret KEY`
//   NAME.public   `KEY NAME`, to be given away: to the syncer as a line of its allow-list, or, if the pair is the
//                 syncer's, to everybody who connects to it
//
// Whatever reads a file throws ConfigError: what was expected, what is there, what to do.
#pragma once

#include <optional>
#include <string>
#include <string_view>

namespace diloco {

struct KeyPair {
  std::string open;  // the public one
  std::string secret;
};
KeyPair make_key_pair();

struct KeyFiles {
  std::string own;     // NAME.secret of whoever connects; "" = no keys
  std::string syncer;  // NAME.public of the syncer; "" = no keys
};
struct ClientKeys {
  KeyPair own;
  std::string syncer;  // its public key
};
// nullopt if neither file is named; ConfigError if only one is. If the files have been deleted since this process last read them, it gets
// the same keys again, so that a run whose directory is removed can still be stopped and saved.
std::optional<ClientKeys> read_client_keys(const KeyFiles& files);

struct ServerKeys {
  KeyPair own;
  std::string allow_list;  // file, see transport/allow_list.h
};
// nullopt if neither file is named; ConfigError if only one is.
std::optional<ServerKeys> read_server_keys(const std::string& key_file, const std::string& allow_list);
KeyPair read_key_pair(const std::string& path);
KeyPair parse_key_pair(const std::string& contents, const std::string& path);  // `path` is for the message

// Makes a pair for the learner id (or the syncer) `name`, writes both files into `folder` and returns the public key. An
// older file is never replaced.
std::string write_key_files(const std::string& folder, const std::string& name);

// Text of a small file that only its owner (this user, or root) may write, and with `secret` only he may read: no symbolic
// link, no pipe.
std::string read_guarded_file(const std::string& path, bool secret);
bool is_key(const std::string& text);

// The first word of a line and what follows it, without comments. A comment begins with a # at the start of the line or after a
// space. Keys may contain a #, and so may ids such as `node #1`, in which a digit follows it.
struct KeyLine {
  std::string key, rest;
};
KeyLine split_key_line(std::string_view line);

}  // namespace diloco
