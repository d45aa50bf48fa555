#include "diloco/core/part_link.h"

#include <fmt/format.h>

#include <utility>

#include "diloco/base/codes.h"

namespace diloco {

void PartLink::follow(const IslandOrders::Session& session, Incarnation incarnation, TimePoint now) {
  incarnation_ = incarnation;
  if (std::exchange(session_, session.id) == session.id) return;
  lane_token_ = session.lane_token;
  if (state_ != State::kDown) drop();
  retry_at_ = now;
  failures_ = 0;
}

bool PartLink::on_channel_up(TimePoint now) {
  if (state_ != State::kConnecting || ++lanes_up_ < lanes_) return false;
  state_ = State::kUp;
  failures_ = 0;
  liveness_.start(now, settings_.heartbeat_interval_s, settings_.heartbeat_timeout_s);
  lane_watch_.start(lanes_, now);
  bulk_.reset(settings_.transfer_window_bytes());
  bulk_.open(settings_);
  for (std::uint16_t lane = 0; lane < lanes_; ++lane) {
    send({.type = MessageType::kLane, .lane = lane, .transfer = lane_token_, .offset = settings_.transfer_window_bytes()},
         encode(Lane{options_.held, options_.own_weights}));
  }
  return true;
}

void PartLink::heard(Channel channel, TimePoint now) {
  liveness_.heard(now);
  lane_watch_.heard(lane_of(channel), now);
}

bool PartLink::accept(const ChannelFrame& frame, TimePoint now) {
  if (!up()) return false;
  heard(frame.channel, now);
  // The syncer has had a LANE, so a loss ends the session, and the leader's next one has another token. Until now it may not have known
  // of this rank, which then had to come again by itself.
  lane_token_ = 0;
  const MessageType type = frame.header.type;
  if (type == MessageType::kRehello || type == MessageType::kGoodbye) lose("the session is over", now);
  if ((type == MessageType::kBegin || type == MessageType::kChunk) && frame.header.lane != lane_of(frame.channel)) {
    lose(fmt::format("a {} names lane {} and came on another connection", message_name(type), frame.header.lane), now);
  }
  return up() && frame.header.session == session_;
}

void PartLink::lose(const std::string& why, TimePoint now, bool quietly) {
  if (state_ == State::kDown) return;
  drop();
  if (quietly) return;
  retry_at_ = now + back_off_s(failures_++, options_.random());
  const std::string whom = options_.shards > 1 ? fmt::format("shard {} of the syncer", shard_) : "the syncer";
  actions_.emplace_back(
      Log{LogLevel::kWarning, coded("part-disconnected", fmt::format("part {}: no connection to {} ({}); it reconnects when rank 0 does",
                                                                     options_.part, whom, why))});
}

void PartLink::keep_up(TimePoint now) {
  if (state_ == State::kDown && lane_token_ != 0 && now >= retry_at_) {
    state_ = State::kConnecting;
    lanes_ = static_cast<std::uint16_t>(settings_.lanes);
    lanes_up_ = 0;
    for (std::uint16_t lane = 0; lane < lanes_; ++lane) actions_.emplace_back(ConnectChannel{bulk_channel(lane), shard_});
  } else if (up() && liveness_.silent(now)) {
    lose(fmt::format("silent for {:.1f} s", settings_.heartbeat_timeout_s), now);
  } else if (const auto dead = lane_watch_.silent(now, settings_.heartbeat_timeout_s); up() && dead) {
    lose(fmt::format("bulk connection {} silent for {:.1f} s", *dead, LaneWatch::limit_s(settings_.heartbeat_timeout_s)), now);
  } else if (up() && liveness_.must_speak(now)) {
    liveness_.said(now);
    for (std::uint16_t lane = 0; lane < lanes_; ++lane) send({.type = MessageType::kHeartbeat, .lane = lane});
  }
}

TimePoint PartLink::next_deadline() const {
  constexpr TimePoint kNoDeadline = 1e300;
  if (up()) return liveness_.deadline();
  return state_ == State::kDown && lane_token_ != 0 ? retry_at_ : kNoDeadline;
}

void PartLink::send(const Header& header, std::string body) { emit({addressed(header), std::move(body), {}}); }

std::vector<Outbox::Finished> PartLink::pump() {
  if (!up()) return {};
  auto batch = bulk_.take(addressed({}), settings_.chunk_bytes);
  for (OutFrame& frame : batch.frames) emit(std::move(frame));
  return std::move(batch.finished);
}

Header PartLink::addressed(Header header) const {
  header.session = session_;
  header.incarnation = incarnation_;
  header.shard = shard_;
  header.part = static_cast<std::uint16_t>(options_.part);
  header.parts = static_cast<std::uint16_t>(options_.parts);
  return header;
}

void PartLink::emit(OutFrame frame) {
  const Channel channel = bulk_channel(frame.header.lane);
  actions_.emplace_back(SendOn{channel, std::move(frame), shard_});
}

void PartLink::drop() {
  state_ = State::kDown;
  for (std::uint16_t lane = 0; lane < lanes_; ++lane) actions_.emplace_back(DropChannel{bulk_channel(lane), shard_});
}

}  // namespace diloco
