// One thread that runs jobs in the order in which they were given. After a job has failed no other runs, and every wait() throws.
#pragma once

#include <condition_variable>
#include <cstdint>
#include <deque>
#include <exception>
#include <functional>
#include <mutex>
#include <thread>

namespace diloco {

class HostWorker {
 public:
  using Job = std::uint64_t;  // counted from 1; job 0 is always done

  HostWorker();
  ~HostWorker();  // ends the job under way and drops the others
  HostWorker(const HostWorker&) = delete;
  HostWorker& operator=(const HostWorker&) = delete;

  Job submit(std::function<void()> job);
  bool done(Job job) const;
  void wait(Job job);
  Job last() const;
  std::uint64_t backlog() const;

 private:
  void run();

  mutable std::mutex mutex_;
  std::condition_variable changed_;
  std::deque<std::function<void()>> jobs_;
  Job submitted_ = 0, done_ = 0;
  std::exception_ptr failure_;
  bool stopping_ = false;
  std::thread thread_;
};

}  // namespace diloco
