// Links, and the streams that share them as TCP connections do: each gets an equal part, and what one cannot use goes to the others.
#pragma once

#include <cstddef>
#include <deque>
#include <vector>

#include "diloco/forecast/agenda.h"

namespace diloco::forecast {

using LinkId = std::size_t;
using StreamId = std::size_t;

class Network {
 public:
  // A message that takes longer than `progress_every_s` reports its progress so often.
  Network(Agenda& agenda, Seconds progress_every_s);

  LinkId add_link(double bytes_per_s);  // 0 is unlimited.
  // At least one link of the route must be limited.
  StreamId add_stream(std::vector<LinkId> route, Seconds delay_s, Task progresses = {});
  void send(StreamId stream, double bytes, Task arrives);
  void drop_messages(StreamId stream);
  double bytes_carried(LinkId link);

 private:
  struct Link {
    double rate = 0.0, carried = 0.0;
  };
  struct Message {
    double left = 0.0;
    Task arrives;
  };
  struct Stream {
    std::vector<LinkId> route;
    Seconds delay_s = 0.0;
    Task progresses;
    std::deque<Message> messages = {};
    double rate = 0.0;
    TimePoint reported_at = 0.0;
  };

  void catch_up();
  void deliver();
  void share_links();

  Agenda& agenda_;
  Seconds progress_every_s_;
  std::vector<Link> links_;
  std::deque<Stream> streams_;
  std::vector<Stream*> busy_;
  bool is_shared_out_ = true;
  TimePoint caught_up_at_ = 0.0;
  Deadline next_;
};

}  // namespace diloco::forecast
