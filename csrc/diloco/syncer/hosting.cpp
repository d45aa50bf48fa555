#include "diloco/syncer/hosting.h"

#include <fmt/format.h>

#include <algorithm>
#include <ctime>
#include <nlohmann/json.hpp>
#include <utility>

#include "diloco/core/admission.h"
#include "diloco/wire/messages.h"
#include "diloco/wire/objects.h"

namespace diloco {
namespace {

OutFrame frame_with(MessageType type, std::string body) { return {.header = {.type = type}, .body = std::move(body), .slice = {}}; }

// A request for a file comes with credits and cancellations, which name no object.
bool is_for_files(const InFrame& frame) {
  if (frame.header.type != MessageType::kObjectRequest) return false;
  std::string why;
  const auto request = decode_object_request(frame.header, frame.payload, &why);
  return request && (request->name.empty() || request->name == "files" || request->name.starts_with("files/"));
}

}  // namespace

Seconds time_since_boot() {
  timespec now{};
  ::clock_gettime(CLOCK_BOOTTIME, &now);
  return static_cast<Seconds>(now.tv_sec) + (1e-9 * static_cast<Seconds>(now.tv_nsec));
}

HostingGate::HostingGate(HostingOptions options, const std::string& key_file) : options_(std::move(options)) {
  if (options_.moved_to.empty()) return;
  const ClientKeys keys = read_client_keys({key_file, options_.host_key_file}).value_or(ClientKeys{});
  place_ = fmt::format("{} {}", parse_endpoint(options_.moved_to), keys.syncer);
}

std::optional<OutFrame> HostingGate::intercept(const InFrame& frame, Seconds now) {
  if (!options_.is_active() || is_for_files(frame)) return std::nullopt;
  const MessageType type = frame.header.type;
  if (!options_.parked && type == MessageType::kSite) return take_lease(frame, now);
  const bool needs_no_lease = type == MessageType::kStatus || type == MessageType::kState || type == MessageType::kCtl;
  if (!options_.parked && (leased_until_ || needs_no_lease)) return std::nullopt;
  return frame_with(MessageType::kReject, encode(Reject{kMoved, place_}));
}

// A lease names a time of this machine's clock, which the first site has read in this shard's state. So no delay can lengthen it.
std::optional<OutFrame> HostingGate::take_lease(const InFrame& frame, Seconds now) {
  const auto given = control::decode_site_message(frame.payload, nullptr).value_or(control::SiteMessage{}).lease;
  if (!given || frame.admitted_as != kOperator || given->assignment != options_.assignment) return std::nullopt;
  const bool is_in_time = given->until_s > now;
  if (is_in_time) leased_until_ = std::max(leased_until_.value_or(0.0), given->until_s);
  return frame_with(MessageType::kCtlReply, encode(CtlReply{is_in_time, is_in_time ? "this shard may merge" : "the lease has expired"}));
}

std::optional<control::LeaseState> HostingGate::lease(Seconds now) const {
  if (!options_.assignment) return std::nullopt;
  return control::LeaseState{*options_.assignment, now, leased_until_.value_or(now) - now};
}

std::string HostingGate::completed(const std::string& status, Seconds now) const {
  const auto held = lease(now);
  if (!held) return status;
  auto fields = nlohmann::json::parse(status);
  fields["hosted"] = {{"term", held->assignment.name()}, {"clock_s", held->clock_s}, {"permit_s", held->remaining_s}};
  return fields.dump();
}

}  // namespace diloco
