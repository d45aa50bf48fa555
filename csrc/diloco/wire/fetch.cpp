#include "diloco/wire/fetch.h"

#include <tuple>

namespace diloco {

Header fetch_header(const Fetch& fetch, MessageType type) {
  return {.type = type,
          .flags = static_cast<std::uint8_t>(fetch.kind),
          .fragment = fetch.fragment,
          .codec = static_cast<std::uint8_t>(fetch.dtype),
          .transfer = fetch.held,
          .offset = fetch.first,
          .total = fetch.count};
}

std::optional<Fetch> decode_fetch(const Header& header, std::string* why) {
  using Bound = std::tuple<const char*, std::uint64_t, std::uint64_t>;
  for (const auto& [name, value, most] :
       {Bound{"kind", header.flags, static_cast<std::uint64_t>(FetchKind::kReceipt)},
        Bound{"dtype", header.codec, static_cast<std::uint64_t>(Dtype::kF16)}, Bound{"count", header.total, kFetchPieceElements}}) {
    if (value <= most) continue;
    *why = std::string("expected a ") + name + " of at most " + std::to_string(most) + ", got " + std::to_string(value);
    return std::nullopt;
  }
  return Fetch{FetchKind{header.flags}, header.fragment, header.offset, header.total, Dtype{header.codec}, header.transfer};
}

}  // namespace diloco
