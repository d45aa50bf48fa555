#include "diloco/syncer/sites.h"

#include <fmt/format.h>

#include <nlohmann/json.hpp>
#include <span>
#include <utility>

#include "diloco/core/admission.h"
#include "diloco/wire/messages.h"

namespace diloco {

Sites::Sites(std::string run_id, std::string timeline) : run_id_(std::move(run_id)), timeline_(std::move(timeline)) {}

std::string Sites::screen(FrameEvent& frame, TimePoint now) {
  if (timeline_.empty() || frame.admitted_as.empty()) return {};
  if (frame.header.type == MessageType::kStatus) asked_at_[std::string(frame.admitted_as)] = now;
  if (frame.header.type == MessageType::kCtl) screen_order(frame);
  return frame.header.type == MessageType::kHello ? screen_hello(frame) : std::string();
}

std::string Sites::screen_hello(FrameEvent& frame) {
  std::string why;
  auto hello = decode_hello(frame.payload, &why);
  // The core refuses these, and tells the learner why.
  if (!hello || frame.header.protocol != kProtocolVersion || !may_be(frame.admitted_as, hello->learner_id)) return {};
  if (hello->run_id != timeline_) {
    return fmt::format(
        "learner '{}' is kept out, since it may hold weights that the run has abandoned. Its launcher restarts it. One that you start by "
        "hand needs DILOCO_RUN_ID={}",
        hello->learner_id, timeline_);
  }
  hello->run_id = run_id_;
  hello_ = encode(*hello);
  frame.payload = std::as_bytes(std::span(hello_));
  return {};
}

void Sites::screen_order(FrameEvent& frame) {
  std::string why;
  const auto order = decode_ctl(frame.payload, &why);
  if (order && order->order == Order::kDrain && may_be(frame.admitted_as, order->learner)) frame.may_order = true;
}

std::string Sites::added_to(const std::string& status, const RunEnding& ending, TimePoint now) const {
  if (timeline_.empty() && ending == RunEnding{}) return status;
  auto asked = nlohmann::json::object();
  for (const auto& [ids, at] : asked_at_) asked[ids] = now - at;
  auto out = nlohmann::json::parse(status);
  out["sites"] = {
      {"timeline", timeline_}, {"stopping", ending.stopping}, {"final", ending.final}, {"confirmed", ending.confirmed}, {"asked_s", asked}};
  return out.dump(-1, ' ', false, nlohmann::json::error_handler_t::replace);
}

}  // namespace diloco
