// The body of FIGURES, which carries what a script gives to report(). It is decoded as those of messages.h are.
#pragma once

#include <cstddef>
#include <cstdint>
#include <optional>
#include <string>
#include <vector>

#include "diloco/wire/messages.h"

namespace diloco {

constexpr std::size_t kMostMetricNames = 32, kLongestMetricName = 64;
constexpr std::size_t kRecentMetrics = 16;  // A status has this many values of each name.

struct Metric {
  std::string name;
  std::uint64_t tokens = 0;     // The run had trained on these when the weights were measured.
  std::optional<double> value;  // It is empty if it is not finite.
};

struct FigureReport {
  std::vector<Metric> metrics;
};

std::string encode(const FigureReport&);
std::optional<FigureReport> decode_figure_report(Bytes, std::string* why);

}  // namespace diloco
