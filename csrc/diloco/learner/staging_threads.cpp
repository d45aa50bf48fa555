#include "diloco/learner/staging_threads.h"

namespace diloco {

StagingThreads::StagingThreads(unsigned threads) { grow_to(threads); }

void StagingThreads::grow_to(unsigned threads) {
  while (count() < threads) threads_.emplace_back([this] { serve(); });
}

StagingThreads::~StagingThreads() {
  {
    const std::lock_guard lock(mutex_);
    stopping_ = true;
  }
  begun_.notify_all();
  for (std::thread& thread : threads_) thread.join();
}

void StagingThreads::run(std::size_t count, const std::function<void(std::size_t)>& body) {
  if (threads_.empty() || count <= 1) return serially(count, body);
  const std::unique_lock first(caller_, std::try_to_lock);
  if (!first) return serially(count, body);
  {
    const std::lock_guard lock(mutex_);
    body_ = &body;
    count_ = count;
    next_ = 0;
    ++turn_;
  }
  begun_.notify_all();
  work(body);
  std::unique_lock lock(mutex_);
  body_ = nullptr;  // who wakes up now is too late
  ended_.wait(lock, [this] { return working_ == 0; });
}

void StagingThreads::work(const std::function<void(std::size_t)>& body) {
  for (std::size_t i = next_++; i < count_; i = next_++) body(i);
}

void StagingThreads::serve() {
  std::size_t seen = 0;
  std::unique_lock lock(mutex_);
  while (true) {
    begun_.wait(lock, [&] { return stopping_ || (body_ != nullptr && turn_ != seen); });
    if (stopping_) return;
    seen = turn_;
    ++working_;
    const auto& body = *body_;
    lock.unlock();
    work(body);
    lock.lock();
    if (--working_ == 0) ended_.notify_all();
  }
}

}  // namespace diloco
