// Who may connect to a syncer with keys. One line for each key, as `diloco keygen` writes them into .public files:
//   KEY LEARNER_ID      a * at the end of the id stands for any rest; @operator may ask, and is no learner
// Empty lines and lines beginning with "# " do not count.
#pragma once

#include <sys/types.h>
#include <time.h>

#include <cstdint>
#include <string>
#include <unordered_map>

namespace diloco {

class AllowList {
 public:
  explicit AllowList(std::string path);  // ConfigError names file and line
  // Learner ids that the holder of this public key may use; null if he may not connect.
  const std::string* ids_of(const std::string& key) const;
  std::size_t size() const { return ids_.size(); }
  // Reads the file again if it has changed. Why that failed, then the list is as before; "" otherwise.
  std::string refresh();
  std::uint64_t edition() const { return edition_; }  // another one for every change

 private:
  struct Stamp {
    ino_t file = 0;
    off_t size = 0;
    std::int64_t changed_s = 0, changed_ns = 0;
    bool operator==(const Stamp&) const = default;
  };
  Stamp stamp() const;
  void read();

  const std::string path_;
  Stamp read_at_;
  std::unordered_map<std::string, std::string> ids_;
  std::uint64_t edition_ = 0;
};

}  // namespace diloco
