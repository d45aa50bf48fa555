// The cores that a learner may use at a boundary: the training thread, and so many threads more that sleep in between.
#pragma once

#include <atomic>
#include <condition_variable>
#include <cstddef>
#include <functional>
#include <mutex>
#include <thread>
#include <vector>

#include "diloco/base/parallel.h"

namespace diloco {

class StagingThreads {
 public:
  explicit StagingThreads(unsigned threads);  // at least 1: the caller's
  ~StagingThreads();
  StagingThreads(const StagingThreads&) = delete;

  void grow_to(unsigned threads);  // while nobody is in run()
  std::size_t count() const { return threads_.size() + 1; }

  // base/parallel.h; the caller works along and never waits for a thread that has not woken up. A second caller at the same
  // time works alone. Allocates nothing.
  void run(std::size_t count, const std::function<void(std::size_t)>& body);
  // run(), for who is lent them; not longer than they live.
  Parallel parallel() {
    return [this](std::size_t count, const auto& body) { run(count, body); };
  }

 private:
  void serve();
  void work(const std::function<void(std::size_t)>& body);

  std::mutex caller_;
  std::mutex mutex_;  // guards body_, turn_, working_, stopping_
  std::condition_variable begun_, ended_;
  const std::function<void(std::size_t)>* body_ = nullptr;  // while there is something to do
  std::size_t turn_ = 0, working_ = 0;
  bool stopping_ = false;
  std::size_t count_ = 0;  // written while nobody works
  std::atomic<std::size_t> next_{0};
  std::vector<std::thread> threads_;
};

}  // namespace diloco
