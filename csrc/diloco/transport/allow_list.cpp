#include "diloco/transport/allow_list.h"

#include <sys/stat.h>

#include <exception>
#include <sstream>

#include "diloco/base/errors.h"
#include "diloco/transport/keys.h"
#include "diloco/transport/link_target.h"

namespace diloco {

AllowList::AllowList(std::string path) : path_(std::move(path)) {
  read();
  if (!ids_.empty()) return;
  throw ConfigError("allow-list '" + path_ + "' names no key, so no learner could connect: add the .public files of the learners");
}

const std::string* AllowList::ids_of(const std::string& key) const {
  const auto found = ids_.find(key);
  return found == ids_.end() ? nullptr : &found->second;
}

std::string AllowList::refresh() {
  const Stamp now = stamp();
  if (now == read_at_) return {};
  try {
    read();
    return {};
  } catch (const std::exception& error) {
    read_at_ = now;  // said once
    return error.what();
  }
}

AllowList::Stamp AllowList::stamp() const {
  struct stat info {};
  if (::stat(path_.c_str(), &info) != 0) return {};
  return {info.st_ino, info.st_size, info.st_ctim.tv_sec, info.st_ctim.tv_nsec};
}

void AllowList::read() {
  const Stamp before = stamp();  // a change while it is read is seen by the next refresh()
  std::istringstream text(read_guarded_file(link_target(path_), false));
  std::unordered_map<std::string, std::string> ids;
  std::string line;
  for (int number = 1; std::getline(text, line); ++number) {
    const KeyLine read = split_key_line(line);
    if (read.key.empty()) continue;
    const auto refuse = [&](const std::string& problem) {
      throw ConfigError("allow-list '" + path_ + "' line " + std::to_string(number) +
                        ": expected `KEY LEARNER_ID`, as in the .public files of `diloco keygen`; " + problem);
    };
    if (!is_key(read.key)) refuse("its first word is not a key");
    if (read.rest.empty()) refuse("the learner id is missing");
    if (!ids.emplace(read.key, read.rest).second) {
      throw ConfigError("allow-list '" + path_ + "' line " + std::to_string(number) +
                        ": this key is also on an earlier line; keep one line, with an id such as node-* if it serves several learners");
    }
  }
  ids_ = std::move(ids);
  read_at_ = before;
  ++edition_;
}

}  // namespace diloco
