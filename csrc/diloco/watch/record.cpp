#include "diloco/watch/record.h"

#include <fmt/format.h>

#include <filesystem>
#include <string_view>

#include "diloco/base/text_file.h"
#include "diloco/storage/disk.h"
#include "diloco/watch/page.h"

namespace diloco::watch {
namespace {

std::string history_path(const std::string& directory) { return directory + "/history.json"; }

void replace_file(const std::string& path, const std::string& text) {
  Disk disk;
  write_file(disk, path + ".new", {std::as_bytes(std::span(text))});
  check_disk(disk.rename(path + ".new", path), path, "cannot be replaced");
}

std::string report_of(const std::string& view) {
  std::string data;  // no learner id can end its element
  for (const char letter : view) letter == '<' ? data += "\\u003c" : data += letter;
  std::string page(kPageHtml);
  const auto replace = [&](std::string_view part, const std::string& by) { page.replace(page.find(part), part.size(), by); };
  replace(R"(<a href="metrics">metrics</a>)", "");
  replace(R"(<script src="dashboard.js" defer></script>)", "");
  replace(R"(<link rel="stylesheet" href="dashboard.css">)", fmt::format("<style>{}</style>", kPageCss));
  replace("</body>", fmt::format(R"(<script type="application/json" id="record">{}</script><script>{}</script></body>)", data, kPageJs));
  return page;
}

}  // namespace

std::string restore_record(const std::string& directory, RunView& view) {
  const std::string path = history_path(directory);
  std::error_code ignored;
  if (!std::filesystem::exists(path, ignored)) return {};
  try {
    view.resume(read_document(path, "history", 16));
    return {};
  } catch (const std::exception& error) {
    std::filesystem::rename(path, path + ".damaged", ignored);
    return fmt::format(
        "expected a history in '{}', and could not read it ({}). It is kept with the suffix .damaged, and the dashboard starts anew", path,
        error.what());
  }
}

void store_record(const std::string& directory, const std::string& view) {
  replace_file(history_path(directory), view);
  replace_file(directory + "/report.html", report_of(view));
}

}  // namespace diloco::watch
