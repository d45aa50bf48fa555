#include "diloco/wire/objects.h"

#include <charconv>
#include <tuple>
#include <utility>

namespace diloco {

OutFrame request_frame(const ObjectRequest& request) {
  const Header header{.type = MessageType::kObjectRequest,
                      .flags = static_cast<std::uint8_t>(request.verb),
                      .incarnation = request.caller,
                      .version = {0, request.stamp},
                      .codec = static_cast<std::uint8_t>(request.dtype),
                      .transfer = request.id,
                      .offset = request.offset,
                      .total = request.count};
  return {header, request.data.empty() ? request.name : request.name + '\n' + request.data, {}};
}

std::optional<ObjectRequest> decode_object_request(const Header& header, std::span<const std::byte> body, std::string* why) {
  using Range = std::tuple<const char*, std::uint64_t, std::uint64_t, std::uint64_t>;
  const ObjectVerb verb{header.flags};
  for (const auto& [name, value, least, most] :
       {Range{"a verb", header.flags, 0, static_cast<std::uint64_t>(ObjectVerb::kCancel)},
        Range{"a dtype", header.codec, 0, static_cast<std::uint64_t>(Dtype::kF16)}, Range{"an offset", header.offset, 0, kToTheEnd},
        Range{"a count", header.total, verb == ObjectVerb::kRead ? 1 : 0, kToTheEnd}}) {
    if (least <= value && value <= most) continue;
    *why =
        std::string("expected ") + name + " of " + std::to_string(least) + " to " + std::to_string(most) + ", got " + std::to_string(value);
    return std::nullopt;
  }
  const std::string_view text(reinterpret_cast<const char*>(body.data()), body.size()), name = text.substr(0, text.find('\n'));
  return ObjectRequest{.verb = verb,
                       .id = header.transfer,
                       .caller = header.incarnation,
                       .name = std::string(name),
                       .offset = header.offset,
                       .count = header.total,
                       .stamp = header.version.n,
                       .dtype = Dtype{header.codec},
                       .data = std::string(text.substr(std::min(text.size(), name.size() + 1)))};
}

OutFrame reply_frame(const ObjectRequest& request, ObjectOutcome outcome, std::string body, std::uint64_t size) {
  const Header header{.type = MessageType::kObjectReply,
                      .flags = static_cast<std::uint8_t>(outcome),
                      .transfer = request.id,
                      .offset = request.offset,
                      .total = size};
  return {header, std::move(body), {}};
}

std::string_view pop_segment(std::string_view& name) {
  const std::string_view segment = name.substr(0, name.find('/'));
  name.remove_prefix(std::min(name.size(), segment.size() + 1));
  return segment;
}

std::uint64_t pop_number(std::string_view& name) {
  const std::string_view digits = pop_segment(name);
  std::uint64_t number = UINT64_MAX;
  return std::from_chars(digits.begin(), digits.end(), number).ptr == digits.end() ? number : UINT64_MAX;
}

}  // namespace diloco
