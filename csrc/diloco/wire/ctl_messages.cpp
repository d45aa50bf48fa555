// The orders of `diloco ctl` and their replies.
#include "diloco/wire/fields.h"

namespace diloco {

using namespace wire_detail;

const char* order_name(Order order) {
  static constexpr std::array kNames = {"set", "pause", "resume", "drain", "readmit", "stop", "finalise", "confirm"};
  static_assert(kNames.size() == static_cast<std::size_t>(kLastOrder) + 1);
  return order <= kLastOrder ? kNames[static_cast<std::size_t>(order)] : "unknown";
}

std::string encode(const Ctl& m) {
  json body({{"id", m.id},
             {"order", static_cast<std::uint64_t>(m.order)},
             {"settings", m.settings},
             {"learner", m.learner},
             {"within_s", m.within_s}});
  if (m.order == Order::kConfirm) body["weights"] = m.weights;
  return pack(body);
}

std::optional<Ctl> decode_ctl(Bytes bytes, std::string* why) {
  return decode_map<Ctl>(bytes, why, "CTL", [](const Map& map, Ctl& m) {
    m.id = map.text("id", kMaxLearnerId);
    if (m.id.empty()) throw Refused("id is empty");
    m.order = map.choice("order", kLastOrder);
    m.settings = read_settings(map, "settings");
    m.learner = map.text("learner", kMaxLearnerId);
    m.within_s = map.number("within_s");
    if (m.order != Order::kConfirm) return;
    m.weights = map.text("weights", kMaxName, true);
    if (m.weights.empty() || !m.settings.empty()) throw Refused("expected weights and no setting in a confirmation; give weights=TEXT");
  });
}

std::string encode(const CtlReply& m) { return pack({{"done", m.done}, {"text", m.text}}); }

std::optional<CtlReply> decode_ctl_reply(Bytes bytes, std::string* why) {
  return decode_map<CtlReply>(bytes, why, "CTL_REPLY", [](const Map& map, CtlReply& m) {
    m.done = map.boolean("done");
    m.text = map.text("text", kMaxLong, true);
  });
}

}  // namespace diloco
