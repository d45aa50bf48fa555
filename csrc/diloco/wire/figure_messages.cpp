#include "diloco/wire/figure_messages.h"

#include "diloco/wire/fields.h"

namespace diloco {

using namespace wire_detail;

std::string encode(const FigureReport& m) {
  json figures = json::array();
  for (const Figure& figure : m.figures) {
    figures.push_back({{"name", figure.name}, {"tokens", figure.tokens}});
    if (figure.value) figures.back()["value"] = *figure.value;
  }
  return pack({{"figures", figures}});
}

std::optional<FigureReport> decode_figure_report(Bytes bytes, std::string* why) {
  return decode_map<FigureReport>(bytes, why, "FIGURES", [](const Map& map, FigureReport& m) {
    map.each("figures", [&](const Value& element, const std::string& what) {
      const Map one(element, what);
      Figure figure{one.text("name", kLongestFigureName), one.uint("tokens"), one.has("value") ? as_number(one.at("value")) : std::nullopt};
      if (figure.name.empty()) throw Refused(one.name("name") + " is empty");
      if (one.has("value") && !figure.value) throw Refused(one.name("value") + " must be a number");
      m.figures.push_back(std::move(figure));
    });
  });
}

}  // namespace diloco
