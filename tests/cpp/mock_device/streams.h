// The streams of the mock device. Each runs its work on a thread of its own, and as late as it may: only when the host or another
// stream asks for a point behind it. A missing wait therefore always shows as wrong values.
//
// Beside that, each piece of work has a modelled duration. It begins, in modelled time, when its stream is free and the host thread
// has queued it. A host thread's modelled time advances only when it waits.
#pragma once

#include <cstdint>
#include <functional>
#include <memory>

namespace diloco::mock {

constexpr int kStreams = 32;

struct Point {
  int stream = 0;
  std::uint64_t position = 0;  // so many pieces of work lie before it
  double time_s = 0.0;
};

int& current_stream();   // of the calling thread
int next_pool_stream();  // neither the first, which is the default, nor the last, which is for collectives

void enqueue(int stream, double duration_s, std::function<void()> work);
Point end_of(int stream);
void follow(int stream, const Point& point);
void release_behind_all_work(const std::shared_ptr<void>& memory);

void ask_for(const Point& point);  // the stream runs up to there, and nobody waits
bool reached(const Point& point);  // asks for it, too
void wait_for(const Point& point);
std::uint64_t waits_of_this_thread();  // calls of the last two that found the point not reached

void ignore_waits_of(int stream);  // follow() does nothing for it from now on

}  // namespace diloco::mock
