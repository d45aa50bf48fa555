#include "diloco/syncer/event_log.h"

#include <fcntl.h>
#include <unistd.h>

#include <algorithm>
#include <cerrno>
#include <cstring>
#include <filesystem>
#include <fstream>
#include <memory>
#include <string_view>

#include <nlohmann/json.hpp>

#include "diloco/base/errors.h"

namespace diloco {

namespace {

// Every whole line of this event that a file has already.
template <class F>
void for_each_in(const std::string& path, const std::string& event, F&& visit) {
  std::error_code none;
  if (!std::filesystem::is_regular_file(path, none)) return;  // a pipe would be waited on for ever
  std::ifstream file(path);
  constexpr std::size_t kLongestLine = 64 << 20;
  const std::size_t room = std::min<std::uintmax_t>(std::filesystem::file_size(path, none), kLongestLine) + 1;
  const auto buffer = std::make_unique_for_overwrite<char[]>(room);  // only the pages that lines reach are touched
  while (file.getline(buffer.get(), static_cast<std::streamsize>(room))) {
    const std::string_view line(buffer.get(), static_cast<std::size_t>(file.gcount()) - !file.eof());
    if (line.find("\"event\":\"" + event + "\"") == std::string::npos) continue;
    const auto json = nlohmann::json::parse(line, nullptr, /*allow_exceptions=*/false);
    if (json.is_object()) visit(json);
  }
  if (static_cast<std::size_t>(file.gcount()) == kLongestLine) {
    throw ConfigError("event log '" + path + "' has a line longer than the limit of 64 MiB, so no syncer wrote it; name another file");
  }
}

template <class F>
void for_each_earlier(const std::string& path, const std::string& event, F&& visit) {
  if (!path.empty()) for_each_in(path + ".head", event, visit);
  for_each_in(path, event, visit);
}

}  // namespace

std::uint64_t highest_epoch(const std::string& path) {
  std::uint64_t highest = 0;
  for_each_earlier(path, "epoch", [&](const nlohmann::json& line) {
    const auto epoch = line.find("epoch");
    if (epoch != line.end() && epoch->is_number_unsigned()) highest = std::max(highest, epoch->get<std::uint64_t>());
  });
  return highest;
}

void expect_log_of_run(const std::string& path, const std::string& run_id) {
  if (run_id.empty()) return;
  for_each_earlier(path, "start", [&](const nlohmann::json& line) {
    const auto settings = line.find("settings");
    if (settings == line.end() || !settings->contains("run_id") || !settings->at("run_id").is_string()) return;
    const std::string other = settings->at("run_id");
    if (other.empty() || other == run_id) return;
    throw ConfigError("event log '" + path + "' is of run '" + other + "', and this is run '" + run_id + "'; name another file");
  });
}

EventLog::EventLog(const std::string& path) {
  if (path.empty()) return;
  fd_.reset(::open(path.c_str(), O_RDWR | O_CREAT | O_APPEND | O_CLOEXEC, 0644));
  if (fd_.get() < 0) {
    throw ConfigError("event log: cannot open '" + path + "' for appending: " + std::strerror(errno) +
                      "; name a file in a directory that exists and can be written");
  }
  path_ = std::filesystem::absolute(path);
  // A predecessor killed in mid-write leaves a torn line; ours must not be glued to it.
  const off_t end = ::lseek(fd_.get(), 0, SEEK_END);
  char last = '\n';
  torn_ = end > 0 && ::pread(fd_.get(), &last, 1, end - 1) == 1 && last != '\n';
}

void EventLog::follow_rename() {
  if (::access(path_.c_str(), F_OK) == 0) return;
  if (const int next = ::open(path_.c_str(), O_RDWR | O_CREAT | O_APPEND | O_CLOEXEC, 0644); next >= 0) fd_.reset(next);
}

bool EventLog::append(const std::string& line) {
  if (fd_.get() < 0) return true;
  follow_rename();
  const std::string text = (torn_ ? "\n" : "") + line + "\n";
  std::size_t done = 0;
  while (done < text.size()) {
    const ssize_t n = ::write(fd_.get(), text.data() + done, text.size() - done);
    if (n < 0 && errno == EINTR) continue;
    if (n <= 0) {
      last_error_ = n < 0 ? std::strerror(errno) : "nothing could be written";
      torn_ = torn_ || done > 0;
      ++failures_;
      return false;
    }
    done += static_cast<std::size_t>(n);
  }
  torn_ = false;
  return true;
}

}  // namespace diloco
