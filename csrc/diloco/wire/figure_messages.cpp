#include "diloco/wire/figure_messages.h"

#include "diloco/wire/fields.h"

namespace diloco {

using namespace wire_detail;

namespace {

constexpr auto kMetricFields = [](auto& io, auto& metric) {
  io.field("name", metric.name, text_form(kLongestMetricName));
  io.require(!metric.name.empty(), "name is empty");
  io.field("tokens", metric.tokens);
  io.field_if(metric.value.has_value(), "value", metric.value, form(read_signed_number));
};

constexpr auto kFigureReportFields = [](auto& io, auto& m) { io.field("figures", m.metrics, list_form<Metric>(kMetricFields)); };

}  // namespace

std::string encode(const FigureReport& m) { return encode_fields(m, kFigureReportFields); }
std::optional<FigureReport> decode_figure_report(Bytes bytes, std::string* why) {
  return decode_fields<FigureReport>(bytes, why, "FIGURES", kFigureReportFields);
}

}  // namespace diloco
