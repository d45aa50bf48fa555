#include "diloco/wire/figure_messages.h"

#include "diloco/wire/fields.h"

namespace diloco {

using namespace wire_detail;

namespace {

constexpr auto kFigureFields = [](auto& io, auto& figure) {
  io.field("name", figure.name, text_form(kLongestFigureName));
  io.require(!figure.name.empty(), "name is empty");
  io.field("tokens", figure.tokens);
  io.field_if(figure.value.has_value(), "value", figure.value, form(read_signed_number));
};

constexpr auto kFigureReportFields = [](auto& io, auto& m) { io.field("figures", m.figures, list_form<Figure>(kFigureFields)); };

}  // namespace

std::string encode(const FigureReport& m) { return encode_fields(m, kFigureReportFields); }
std::optional<FigureReport> decode_figure_report(Bytes bytes, std::string* why) {
  return decode_fields<FigureReport>(bytes, why, "FIGURES", kFigureReportFields);
}

}  // namespace diloco
