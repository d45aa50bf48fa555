#include "diloco/core/syncer/probes.h"

#include <fmt/format.h>

#include <algorithm>
#include <cmath>
#include <cstring>
#include <utility>

diloco::ConstBufferPtr diloco::probe_bytes() {
  static const ConstBufferPtr bytes = [] {
    const BufferPtr out = Buffer::make(kProbeFrameBytes);
    std::uint64_t state = 1;
    for (std::size_t at = 0; at < out->size(); at += sizeof state) {
      state ^= state << 13, state ^= state >> 7, state ^= state << 17;  // xorshift64
      std::memcpy(out->data() + at, &state, sizeof state);
    }
    return out;
  }();
  return bytes;
}

namespace diloco::syncer_core {

namespace {

constexpr std::uint64_t kLeastBytes = 1 << 10;  // counted for an empty one
constexpr std::uint64_t kRunBytes = 1 << 20;    // counted for the run at least: making it takes time, too

}  // namespace

void Probes::on_probe(const FrameEvent& frame) {
  const Header& asked = frame.header;
  const bool run = asked.flags == kProbeRun;
  OutFrame reply;
  reply.header.type = MessageType::kProbeReply;
  reply.header.epoch = epoch();
  reply.header.shard = options().shard;
  reply.header.transfer = asked.transfer;
  const auto refuse = [&](const std::string& text, Seconds again_s) {
    reply.header.flags = kProbeRefused;
    reply.header.offset = static_cast<std::uint64_t>(std::ceil(again_s * 1000));
    reply.body = text;
    emit(SendTo{frame.peer, std::move(reply)});
  };
  if (asked.flags != 0 && !run) return refuse(fmt::format("PROBE: flags 0 or 1 are known, got {}", asked.flags), 0);
  if (asked.total > kProbeFrameBytes) {
    return refuse(fmt::format("PROBE may ask for at most {} bytes, got {}", kProbeFrameBytes, asked.total), 0);
  }
  if (const auto text = probe_disturbs(); !text.empty()) return refuse(text, 1.0);
  const std::uint64_t bytes = run ? kRunBytes : std::max(kLeastBytes, static_cast<std::uint64_t>(frame.payload.size()) + asked.total);
  Seconds again_s = 0.0;
  switch (turns_.ask(frame.peer, bytes, now(), &again_s)) {
    case ProbeTurns::Answer::kGranted:
      break;
    case ProbeTurns::Answer::kOtherPeer:
      return refuse("another client is measuring", again_s);
    case ProbeTurns::Answer::kPause:
      return refuse(fmt::format("one peer may measure for {:g} s at a time", kProbeTurnS), again_s);
    case ProbeTurns::Answer::kBudget:
      return refuse(fmt::format("measuring may take {} bytes a second, and more have been moved", kProbeBytesPerS), again_s);
  }
  if (run) {
    reply.header.flags = kProbeRun;
    if (fragments_.layout()) reply.body = encode(fragments_.outline(fragments_.extents().back()));
    turns_.owe(reply.body.size() - std::min<std::uint64_t>(reply.body.size(), kRunBytes));
  } else if (asked.total > 0) {
    reply.slice = {probe_bytes(), 0, asked.total};
  }
  emit(SendTo{frame.peer, std::move(reply)});
}

// "" or why the run would suffer.
std::string Probes::probe_disturbs() const {
  if (context().shutdown_at()) return "the syncer is stopping";
  for (const auto& [id, session] : sessions_.all()) {
    const Seconds silent = now() - session.liveness.last_heard();
    if (session.control != 0 && silent > settings().heartbeat_timeout_s / 2) {
      return fmt::format(
          "learner '{}' has not been heard for {:.1f} s, and counts as gone after {:g} s: the network has "
          "enough to do",
          session.account->learner, silent, settings().heartbeat_timeout_s);
    }
  }
  return {};
}

}  // namespace diloco::syncer_core
