#include "diloco/learner/host_worker.h"

#include <pthread.h>

#include <utility>

namespace diloco {

HostWorker::HostWorker() : thread_([this] { run(); }) {}

HostWorker::~HostWorker() {
  {
    const std::lock_guard lock(mutex_);
    stopping_ = true;
  }
  changed_.notify_all();
  thread_.join();
}

HostWorker::Job HostWorker::submit(std::function<void()> job) {
  const std::lock_guard lock(mutex_);
  jobs_.push_back(std::move(job));
  changed_.notify_all();
  return ++submitted_;
}

bool HostWorker::done(Job job) const {
  const std::lock_guard lock(mutex_);
  return done_ >= job;
}

void HostWorker::wait(Job job) {
  std::unique_lock lock(mutex_);
  changed_.wait(lock, [&] { return done_ >= job || failure_; });
  if (failure_) std::rethrow_exception(failure_);
}

HostWorker::Job HostWorker::last() const {
  const std::lock_guard lock(mutex_);
  return submitted_;
}

std::uint64_t HostWorker::backlog() const {
  const std::lock_guard lock(mutex_);
  return submitted_ - done_;
}

void HostWorker::run() {
  ::pthread_setname_np(::pthread_self(), "diloco-device");
  std::unique_lock lock(mutex_);
  while (!failure_) {
    changed_.wait(lock, [this] { return stopping_ || !jobs_.empty(); });
    if (stopping_) return;
    std::function<void()> job = std::move(jobs_.front());
    jobs_.pop_front();
    lock.unlock();
    std::exception_ptr failure;
    try {
      job();
    } catch (...) {
      failure = std::current_exception();
    }
    job = nullptr;  // the buffers that it holds are free before anybody hears that it is done
    lock.lock();
    failure_ = failure;
    if (!failure) ++done_;
    changed_.notify_all();
  }
}

}  // namespace diloco
