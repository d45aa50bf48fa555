// A disk that fails at one chosen call, or whose process or machine ends there. When a machine ends, what was not synced is lost:
// the end of a file, and names that were made, changed or removed since their directory was synced, or only some of that.
#pragma once

#include <algorithm>
#include <cerrno>
#include <filesystem>
#include <functional>
#include <map>
#include <string>
#include <vector>

#include "diloco/storage/disk.h"

namespace diloco::test {

enum class Fault {
  kShortWrite, kNoSpace, kIoError,                // the call fails, or does half
  kKilledBefore, kKilledAfter,                    // the process ends, the kernel goes on
  kPowerLostBefore, kPowerLostAfter,              // unsynced names and bytes are lost
  kPowerLostBeforeKeepingNames, kPowerLostAfterKeepingNames,  // unsynced bytes are lost, names are not
};
constexpr int kFaults = 9;

struct Ended {};  // thrown where the process ends

class FaultyDisk : public Disk {
 public:
  // `shelter`: an empty folder on the same file system, for what may have to come back.
  explicit FaultyDisk(std::string shelter) : shelter_(std::move(shelter)) {}
  void arm(std::size_t call, Fault fault) { armed_ = calls_ + call, fault_ = fault; }
  std::size_t calls() const { return calls_; }
  bool fired() const { return calls_ > armed_; }

  int create(const std::string& path, int* file) override {
    return at([&] { return Disk::create(path, file); }, [&] {
      unsynced_[*file] = {path, 0};
      undo_.push_back([path] { std::filesystem::remove(path); });
    });
  }
  int write(int file, std::span<const std::byte> bytes, std::size_t* written) override {
    if (calls_ == armed_ && fault_ == Fault::kShortWrite) bytes = bytes.first(bytes.size() / 2);
    return at([&] { return Disk::write(file, bytes, written); }, [&] {});
  }
  int sync(int file) override {
    return at([] { return 0; }, [&] { unsynced_.erase(file); });  // what is lost is decided here, so nobody waits for a real disk
  }
  int close(int file) override {  // what is not synced by now stays so
    return at([&] { return Disk::close(file); }, [&] {
      if (const auto open = unsynced_.extract(file)) torn_.push_back(open.mapped().first);
    });
  }
  int rename(const std::string& from, const std::string& to) override {
    const std::string old = keep(to);
    return at([&] { return Disk::rename(from, to); }, [&] {
      undo_.push_back([from, to, old] {
        std::filesystem::rename(to, from);
        if (!old.empty()) std::filesystem::rename(old, to);
      });
    });
  }
  int remove(const std::string& path) override {
    const std::string old = keep(path);
    return at([&] { return Disk::remove(path); }, [&] {
      undo_.push_back([path, old] { std::filesystem::rename(old, path); });
    });
  }
  int sync_directory(const std::string&) override {
    return at([] { return 0; }, [&] { undo_.clear(); });
  }

 private:
  int at(const std::function<int()>& call, const std::function<void()>& done) {
    const bool now = calls_++ == armed_;
    if (now && fault_ == Fault::kNoSpace) return ENOSPC;
    if (now && fault_ == Fault::kIoError) return EIO;
    if (now && (fault_ == Fault::kKilledBefore || fault_ == Fault::kPowerLostBefore ||
                fault_ == Fault::kPowerLostBeforeKeepingNames)) {
      end();
    }
    const int error = call();
    if (error == 0) done();
    if (now && fault_ != Fault::kShortWrite) end();
    return error;
  }
  [[noreturn]] void end() {
    if (fault_ != Fault::kKilledBefore && fault_ != Fault::kKilledAfter) {
      for (const auto& [file, open] : unsynced_) torn_.push_back(open.first);
      for (const auto& path : torn_) {
        if (std::filesystem::exists(path)) std::filesystem::resize_file(path, std::filesystem::file_size(path) / 2);
      }
      const bool names = fault_ == Fault::kPowerLostBefore || fault_ == Fault::kPowerLostAfter;
      for (auto step = undo_.rbegin(); names && step != undo_.rend(); ++step) (*step)();
    }
    for (const auto& [file, open] : unsynced_) Disk::close(file);
    throw Ended{};
  }
  // A second name, by which the file outlives the loss of the first.
  std::string keep(const std::string& path) {
    if (!std::filesystem::exists(path)) return "";
    const std::string name = shelter_ + "/" + std::to_string(kept_++);
    std::filesystem::create_hard_link(path, name);
    return name;
  }

  const std::string shelter_;
  std::size_t calls_ = 0, armed_ = ~std::size_t{0}, kept_ = 0;
  Fault fault_ = Fault::kIoError;
  std::map<int, std::pair<std::string, int>> unsynced_;  // open files, by number
  std::vector<std::string> torn_;
  std::vector<std::function<void()>> undo_;
};

}  // namespace diloco::test
