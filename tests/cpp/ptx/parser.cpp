#include "ptx/parser.h"

#include <fmt/format.h>

#include <algorithm>
#include <cctype>
#include <charconv>
#include <unordered_map>
#include <utility>

#include "ptx/instructions.h"

namespace diloco::test::ptx {
namespace {

// Splits a text into words, such as `ld.global.f32`, `%r1` and `-8`, and single signs. After the last of them, peek() is empty.
class PtxTokens {
 public:
  explicit PtxTokens(std::string_view text) : rest_(text) { advance(); }

  int line() const { return taken_line_; }  // The line of the token that was taken last.
  std::string_view peek() const { return next_; }

  std::string take() {
    if (next_.empty()) throw PtxError("the text ends too early");
    std::string taken(next_);
    taken_line_ = line_;
    advance();
    return taken;
  }

  bool take_if(std::string_view token) {
    if (next_ != token) return false;
    take();
    return true;
  }

  void expect(std::string_view token) {
    if (const std::string found = take(); found != token) throw PtxError(fmt::format("expected '{}', got '{}'", token, found));
  }

 private:
  static bool is_in_word(unsigned char sign) {
    return std::isalnum(sign) != 0 || std::string_view("_$%.-\"").find(static_cast<char>(sign)) != std::string_view::npos;
  }

  void advance() {
    while (!rest_.empty() && (rest_.starts_with("//") || std::isspace(static_cast<unsigned char>(rest_[0])) != 0)) {
      if (rest_[0] == '\n') ++line_;
      rest_.remove_prefix(rest_[0] == '/' ? std::min(rest_.find('\n'), rest_.size()) : 1);
    }
    const auto word = static_cast<std::size_t>(std::ranges::find_if_not(rest_, is_in_word) - rest_.begin());
    next_ = rest_.substr(0, std::max<std::size_t>(word, 1));
    rest_.remove_prefix(next_.size());
  }

  std::string_view rest_, next_;
  int line_ = 1, taken_line_ = 1;
};

// Returns the bits of a decimal integer, or of a float that is written as 0f or 0d and its bits.
std::uint64_t literal(const std::string& word) {
  const bool is_float = word.starts_with("0f") || word.starts_with("0d"), negative = word.starts_with('-');
  const char* const end = word.data() + word.size();
  std::uint64_t value = 0;
  const auto [stop, error] = std::from_chars(word.data() + (is_float ? 2 : negative ? 1 : 0), end, value, is_float ? 16 : 10);
  if (error != std::errc{} || stop != end) throw PtxError("the operand " + word + " is unknown");
  return negative ? 0 - value : value;
}

// Reads one kernel, from the parenthesis after its name to its last brace.
class KernelParser {
 public:
  explicit KernelParser(PtxTokens& tokens) : tokens_(tokens) {}

  Kernel parse() && {
    read_head();
    tokens_.expect("{");
    for (int depth = 1; depth > 0;) {
      if (tokens_.take_if("{")) {
        ++depth;
      } else if (tokens_.take_if("}")) {
        --depth;
      } else {
        read_statement();
      }
    }
    kernel_.code.push_back({.execute = meaning_of("ret").execute, .operands = {}, .line = tokens_.line()});
    for (const auto& [index, label] : branches_) {
      if (!labels_.contains(label)) throw PtxError("the label " + label + " is unknown");
      kernel_.code[index].operands[0].constant = labels_[label];
    }
    return std::move(kernel_);
  }

 private:
  void read_head() {
    tokens_.expect("(");
    tokens_.expect(".param");
    read_variable(kernel_.param);
    tokens_.expect(")");
    if (!tokens_.take_if(".maxntid")) return;
    kernel_.max_threads = static_cast<std::uint32_t>(literal(tokens_.take()));
    while (tokens_.take_if(",")) tokens_.expect("1");
  }

  void read_statement() {
    const std::string word = tokens_.take();
    if (tokens_.take_if(":")) {
      labels_[word] = kernel_.code.size();
      return;
    }
    if (word == ".reg") {
      read_registers();
    } else if (word == ".shared" || word == ".local") {
      read_variable(word == ".shared" ? kernel_.shared : kernel_.local);
    } else if (word == ".pragma") {
      std::string hint = tokens_.take();  // It is a quoted text for ptxas, which may have several words.
      while (!hint.ends_with('"')) hint = tokens_.take();
    } else {
      read_instruction(word);
    }
    tokens_.expect(";");
  }

  // Reads `.align 8 .b8 name[64]`.
  void read_variable(Variable& variable) {
    if (variable.address != 0) throw PtxError("a second variable in one space is unknown");
    tokens_.expect(".align");
    variable.address = literal(tokens_.take());
    tokens_.expect(".b8");
    names_[tokens_.take()] = {.constant = variable.address};
    tokens_.expect("[");
    variable.bytes = literal(tokens_.take());
    tokens_.expect("]");
  }

  // Reads `.b32 name`, or `.b32 %r<3>`, which declares %r0 to %r2.
  void read_registers() {
    tokens_.take();  // Every register has 64 bits here, and each instruction names its own types.
    const std::string name = tokens_.take();
    if (!tokens_.take_if("<")) {
      names_[name] = {.reg = kernel_.registers++};
      return;
    }
    const std::uint64_t count = literal(tokens_.take());
    for (std::uint64_t i = 0; i < count; ++i) names_[name + std::to_string(i)] = {.reg = kernel_.registers++};
    tokens_.expect(">");
  }

  void read_instruction(std::string opcode) {
    Instruction instruction{.operands = {}, .line = tokens_.line()};
    if (opcode == "@") {
      instruction.skipped_if = tokens_.take_if("!");
      instruction.guard = read_value().reg;
      opcode = tokens_.take();
    }
    Meaning meaning = meaning_of(opcode);
    if (opcode.starts_with("bra")) {
      branches_.emplace_back(kernel_.code.size(), tokens_.take());
      instruction.operands.emplace_back();
    } else if (tokens_.peek() != ";") {
      do {
        if (opcode == "mov.b64" && tokens_.peek() == "{")
          meaning = meaning_of(opcode + (instruction.operands.empty() ? ".unpack" : ".pack"));
        read_operand(instruction.operands);
      } while (tokens_.take_if(","));
    }
    if (instruction.operands.size() != meaning.operands) {
      throw PtxError(fmt::format("{} with {} operands is unknown", opcode, instruction.operands.size()));
    }
    instruction.execute = meaning.execute;
    kernel_.code.push_back(std::move(instruction));
  }

  // Reads a value, an address such as `[%rd1+-8]`, or a vector such as `{%r1, %r2}`.
  void read_operand(std::vector<Operand>& operands) {
    if (tokens_.take_if("[")) {
      operands.push_back(read_value());
      if (tokens_.take_if("+")) operands.back().constant += literal(tokens_.take());
      tokens_.expect("]");
    } else if (tokens_.take_if("{")) {
      do {
        operands.push_back(read_value());
      } while (tokens_.take_if(","));
      tokens_.expect("}");
    } else {
      operands.push_back(read_value());
    }
  }

  Operand read_value() {
    const std::string word = tokens_.take();
    const auto named = names_.find(word);
    return named != names_.end() ? named->second : Operand{.constant = literal(word)};
  }

  PtxTokens& tokens_;
  Kernel kernel_;
  std::unordered_map<std::string, Operand> names_{{"%tid.x", {.reg = kThreadRegister}}, {"%ctaid.x", {.reg = kBlockRegister}}};
  std::unordered_map<std::string, std::size_t> labels_;
  std::vector<std::pair<std::size_t, std::string>> branches_;  // The index of each branch, and its label.
};

}  // namespace

std::map<std::string, Kernel> parse_module(std::string_view text) {
  PtxTokens tokens(text);
  std::map<std::string, Kernel> kernels;
  try {
    while (!tokens.peek().empty()) {
      const std::string word = tokens.take();
      if (word == ".version" || word == ".target") {
        tokens.take();
      } else if (word == ".address_size") {
        tokens.expect("64");
      } else if (word == ".entry") {
        const std::string name = tokens.take();
        kernels[name] = KernelParser(tokens).parse();
      } else if (word != ".visible") {
        throw PtxError("the directive " + word + " is unknown");
      }
    }
  } catch (const PtxError& error) {
    throw PtxError(fmt::format("line {}: {}", tokens.line(), error.what()));
  }
  return kernels;
}

}  // namespace diloco::test::ptx
