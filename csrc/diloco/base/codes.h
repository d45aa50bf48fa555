// The codes of warnings, errors and refusals. A message ends with its code in brackets, as in "the syncer is back [syncer-back]", so the
// code travels wherever the text does. Programs go by the code, and the wording is free to change.
//
// The table also has the codes of the Python package. tests/python/project/test_codes.py compares it with the sources.
#pragma once

#include <cstdint>
#include <span>
#include <string>
#include <string_view>

namespace diloco {

enum class CodeKind : std::uint8_t {
  kQuality,  // it may concern the model's quality
  kRoutine,  // a launcher causes it, or reports it in its own words
  kOther,
};

struct CodeInfo {
  std::string_view name;
  CodeKind kind;
  std::string_view meaning;
  std::string_view remedy;  // Its links start from docs/reference/troubleshooting.md.
};
std::span<const CodeInfo> codes_table();

std::string coded(std::string_view code, std::string_view text);

// Both parts point into the message. The code is empty unless the message ends with one of the table.
struct CodedText {
  std::string_view code, text;
};
CodedText split_code(std::string_view message);

// For the code of a REJECT: "run_id" gives "refused-run-id".
std::string refusal_code(std::string_view reject_code);

}  // namespace diloco
