#include "mock_device/streams.h"

#include <pthread.h>

#include <algorithm>
#include <array>
#include <atomic>
#include <condition_variable>
#include <deque>
#include <mutex>
#include <thread>
#include <utility>

namespace diloco::mock {
namespace {

thread_local double host_time_s = 0.0;
thread_local std::uint64_t host_waits = 0;
std::atomic<int> ignored = -1;

class Stream {
 public:
  void enqueue(double not_before_s, double duration_s, std::function<void()> work) {
    const std::lock_guard lock(mutex_);
    if (queued_++ == 0) std::thread([this] { run(); }).detach();
    work_.push_back(std::move(work));
    free_at_s_ = std::max(free_at_s_, not_before_s) + duration_s;
  }
  Point end(int id) {
    const std::lock_guard lock(mutex_);
    return {id, queued_, free_at_s_};
  }
  bool busy() {
    const std::lock_guard lock(mutex_);
    return done_ < queued_;
  }
  bool ask_for(std::uint64_t position) {
    const std::lock_guard lock(mutex_);
    wanted_ = std::max(wanted_, position);
    changed_.notify_all();
    return done_ >= position;
  }
  void wait_for(std::uint64_t position) {
    ask_for(position);
    std::unique_lock lock(mutex_);
    changed_.wait(lock, [&] { return done_ >= position; });
  }

 private:
  [[noreturn]] void run() {
    ::pthread_setname_np(::pthread_self(), "mock-stream");
    std::unique_lock lock(mutex_);
    while (true) {
      changed_.wait(lock, [this] { return done_ < wanted_; });
      std::function<void()> work = std::move(work_.front());
      work_.pop_front();
      lock.unlock();
      work();
      work = nullptr;
      lock.lock();
      ++done_;
      changed_.notify_all();
    }
  }

  std::mutex mutex_;
  std::condition_variable changed_;
  std::deque<std::function<void()>> work_;
  std::uint64_t queued_ = 0, wanted_ = 0, done_ = 0;
  double free_at_s_ = 0.0;
};

Stream& stream_of(int id) {
  static auto* const streams = new std::array<Stream, kStreams>();  // never destroyed: their threads run until the process ends
  return streams->at(static_cast<std::size_t>(id));
}

}  // namespace

int& current_stream() {
  thread_local int stream = 0;
  return stream;
}

int next_pool_stream() {
  static std::atomic<int> taken = 0;
  return 1 + taken++ % (kStreams - 2);
}

void enqueue(int stream, double duration_s, std::function<void()> work) {
  stream_of(stream).enqueue(host_time_s, duration_s, std::move(work));
}

Point end_of(int stream) { return stream_of(stream).end(stream); }

void follow(int stream, const Point& point) {
  if (stream == ignored || stream == point.stream) return;
  stream_of(stream).enqueue(point.time_s, 0.0, [point] { stream_of(point.stream).wait_for(point.position); });
}

void release_behind_all_work(const std::shared_ptr<void>& memory) {
  for (int id = 0; id < kStreams; ++id) {
    if (stream_of(id).busy()) stream_of(id).enqueue(0.0, 0.0, [memory] {});
  }
}

void ask_for(const Point& point) { stream_of(point.stream).ask_for(point.position); }

bool reached(const Point& point) {
  const bool is_reached = stream_of(point.stream).ask_for(point.position);
  if (is_reached)
    host_time_s = std::max(host_time_s, point.time_s);
  else
    ++host_waits;
  return is_reached;
}

void wait_for(const Point& point) {
  while (!reached(point)) stream_of(point.stream).wait_for(point.position);
}

std::uint64_t waits_of_this_thread() { return host_waits; }

void ignore_waits_of(int stream) { ignored = stream; }

}  // namespace diloco::mock
