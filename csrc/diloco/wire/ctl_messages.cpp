// The commands of `diloco ctl` and their replies.
#include "diloco/wire/fields.h"

namespace diloco {

using namespace wire_detail;

const char* order_name(Order order) {
  static_assert(value_names(kLastOrder).size() == static_cast<std::size_t>(kLastOrder) + 1);
  return order <= kLastOrder ? value_names(order)[static_cast<std::size_t>(order)] : "unknown";
}

namespace {

constexpr auto kCtlFields = [](auto& io, auto& m) {
  io.field("id", m.id, text_form(kMaxLearnerId));
  io.require(!m.id.empty(), "id is empty");
  io.field("order", m.order, enum_form(kLastOrder));
  io.field("settings", m.settings);
  io.field("learner", m.learner, text_form(kMaxLearnerId));
  io.field("within_s", m.within_s);
};

constexpr auto kCtlReplyFields = [](auto& io, auto& m) {
  io.field("done", m.done);
  io.field("text", m.text, text_form(kMaxLong, true));
};

}  // namespace

std::string encode(const Ctl& m) { return encode_fields(m, kCtlFields); }
std::optional<Ctl> decode_ctl(Bytes bytes, std::string* why) { return decode_fields<Ctl>(bytes, why, "CTL", kCtlFields); }

std::string encode(const CtlReply& m) { return encode_fields(m, kCtlReplyFields); }
std::optional<CtlReply> decode_ctl_reply(Bytes bytes, std::string* why) {
  return decode_fields<CtlReply>(bytes, why, "CTL_REPLY", kCtlReplyFields);
}

}  // namespace diloco
