#include "diloco/forecast/network.h"

#include <algorithm>
#include <limits>
#include <utility>

namespace diloco::forecast {
namespace {

constexpr double kUnlimited = std::numeric_limits<double>::infinity();
constexpr Seconds kRoundingS = 1e-7;

}  // namespace

Network::Network(Agenda& agenda, Seconds progress_every_s)
    : agenda_(agenda), progress_every_s_(progress_every_s), next_(agenda, [this] { deliver(); }) {}

LinkId Network::add_link(double bytes_per_s) {
  links_.push_back({bytes_per_s > 0.0 ? bytes_per_s : kUnlimited});
  return links_.size() - 1;
}

StreamId Network::add_stream(std::vector<LinkId> route, Seconds delay_s, Task progresses) {
  streams_.push_back({std::move(route), delay_s, std::move(progresses)});
  return streams_.size() - 1;
}

void Network::send(StreamId id, double bytes, Task arrives) {
  Stream& stream = streams_[id];
  if (stream.messages.empty()) {
    catch_up();
    stream.reported_at = agenda_.now();
    busy_.push_back(&stream);
    is_shared_out_ = false;
    next_.set(agenda_.now());
  }
  stream.messages.push_back({bytes, std::move(arrives)});
}

void Network::drop_messages(StreamId id) {
  catch_up();
  streams_[id].messages.clear();
  std::erase(busy_, &streams_[id]);
  is_shared_out_ = false;
  next_.set(agenda_.now());
}

double Network::bytes_carried(LinkId link) {
  catch_up();
  return links_[link].carried;
}

void Network::catch_up() {
  const Seconds passed = agenda_.now() - std::exchange(caught_up_at_, agenda_.now());
  if (passed == 0.0) return;
  for (Stream* stream : busy_) {
    stream->messages.front().left -= passed * stream->rate;
    for (const LinkId link : stream->route) links_[link].carried += passed * stream->rate;
  }
}

void Network::deliver() {
  catch_up();
  const TimePoint now = agenda_.now();
  for (Stream* stream : busy_) {
    if (stream->messages.front().left <= kRoundingS * stream->rate) {
      agenda_.after(stream->delay_s, std::move(stream->messages.front().arrives));
      stream->messages.pop_front();
      stream->reported_at = now;
    } else if (now + kRoundingS >= stream->reported_at + progress_every_s_) {
      if (stream->progresses) agenda_.after(stream->delay_s, stream->progresses);
      stream->reported_at = now;
    }
  }
  if (std::erase_if(busy_, [](const Stream* stream) { return stream->messages.empty(); }) > 0 || !is_shared_out_) share_links();
  TimePoint next = kUnlimited;
  for (const Stream* stream : busy_) {
    next = std::min({next, now + stream->messages.front().left / stream->rate, stream->reported_at + progress_every_s_});
  }
  next_.set(next);
}

// Max-min fairness: the streams of the most crowded link get their part of it, and the rest share what those leave of the other links.
void Network::share_links() {
  std::vector<double> left(links_.size()), users(links_.size());
  for (const Stream* stream : busy_) {
    for (const LinkId link : stream->route) left[link] = links_[link].rate, ++users[link];
  }
  const auto part_of = [&](const Stream* stream) {
    double part = kUnlimited;
    for (const LinkId link : stream->route) part = std::min(part, left[link] / users[link]);
    return part;
  };
  for (std::vector<Stream*> open = busy_; !open.empty();) {
    double least = kUnlimited;
    for (Stream* stream : open) least = std::min(least, stream->rate = part_of(stream));
    std::erase_if(open, [&](const Stream* stream) {
      if (stream->rate > 1.001 * least) return false;
      for (const LinkId link : stream->route) left[link] -= stream->rate, --users[link];
      return true;
    });
  }
  is_shared_out_ = true;
}

}  // namespace diloco::forecast
