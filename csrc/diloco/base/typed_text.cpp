#include "diloco/base/typed_text.h"

#include <algorithm>
#include <array>
#include <charconv>
#include <limits>
#include <utility>

namespace diloco {
namespace {

bool is_digit(char c) { return c >= '0' && c <= '9'; }

// Drops a plus in front and each underscore that stands between two digits.
std::string plain_number(std::string_view text) {
  text = trimmed(text);
  if (text.starts_with('+') && !text.starts_with("+-")) text.remove_prefix(1);
  std::string plain;
  for (std::size_t i = 0; i < text.size(); ++i) {
    const bool separator = text[i] == '_' && i > 0 && i + 1 < text.size() && is_digit(text[i - 1]) && is_digit(text[i + 1]);
    if (!separator) plain += text[i];
  }
  return plain;
}

template <typename T>
std::optional<T> from_all_chars(std::string_view text) {
  T value{};
  const auto [end, error] = std::from_chars(text.data(), text.data() + text.size(), value);
  return error == std::errc() && end == text.data() + text.size() ? std::optional(value) : std::nullopt;
}

// The decimal number times `unit`, if that is a whole number of 64 bits.
std::optional<std::uint64_t> whole_multiple(std::string_view text, std::uint64_t unit) {
  std::string digits = lower_case(plain_number(text));
  std::int64_t exponent = 0;
  if (const std::size_t e = digits.find('e'); e != std::string::npos) {
    const auto given = from_all_chars<std::int16_t>(plain_number(digits.substr(e + 1)));
    if (!given) return std::nullopt;
    exponent = *given;
    digits.resize(e);
  }
  if (const std::size_t point = digits.find('.'); point != std::string::npos) {
    if (unit == 1 && exponent == 0 && digits.size() - point == 4) return std::nullopt;  // 32.000 may mean 32000
    digits.erase(point, 1);
    exponent -= static_cast<std::int64_t>(digits.size() - point);
  }
  for (; digits.size() > 1 && digits.back() == '0'; ++exponent) digits.pop_back();
  const auto mantissa = from_all_chars<std::uint64_t>(digits);
  if (!mantissa) return std::nullopt;
  constexpr auto kLargest = std::numeric_limits<std::uint64_t>::max();
  __uint128_t value = static_cast<__uint128_t>(*mantissa) * unit;
  for (; exponent < 0 && value % 10 == 0; ++exponent) value /= 10;
  for (; exponent > 0 && value <= kLargest; --exponent) value *= 10;
  if (exponent != 0 || value > kLargest) return std::nullopt;
  return static_cast<std::uint64_t>(value);
}

}  // namespace

std::string_view trimmed(std::string_view text) {
  constexpr std::string_view kSpace = " \t\r\n\v\f";
  if (text.starts_with("\xEF\xBB\xBF")) text.remove_prefix(3);
  text.remove_prefix(std::min(text.find_first_not_of(kSpace), text.size()));
  return text.substr(0, text.find_last_not_of(kSpace) + 1);
}

std::string lower_case(std::string_view text) {
  std::string lower(text);
  for (char& c : lower) {
    if (c >= 'A' && c <= 'Z') c = static_cast<char>(c - 'A' + 'a');
  }
  return lower;
}

std::optional<std::uint64_t> parse_count(std::string_view text) { return whole_multiple(text, 1); }

std::optional<std::uint64_t> parse_size(std::string_view text) {
  static constexpr std::array<std::pair<std::string_view, std::uint64_t>, 9> kUnits = {{{"kib", 1ULL << 10},
                                                                                        {"mib", 1ULL << 20},
                                                                                        {"gib", 1ULL << 30},
                                                                                        {"tib", 1ULL << 40},
                                                                                        {"kb", 1'000},
                                                                                        {"mb", 1'000'000},
                                                                                        {"gb", 1'000'000'000},
                                                                                        {"tb", 1'000'000'000'000},
                                                                                        {"b", 1}}};
  text = trimmed(text);
  const std::string lower = lower_case(text);
  for (const auto& [name, bytes] : kUnits) {
    if (!lower.ends_with(name)) continue;
    const bool bits = text.ends_with('b') && !text.ends_with(name);  // as in 100Mb
    return bits ? std::nullopt : whole_multiple(lower.substr(0, lower.size() - name.size()), bytes);
  }
  return parse_count(lower);
}

std::optional<double> parse_real(std::string_view text) { return from_all_chars<double>(plain_number(text)); }

}  // namespace diloco
