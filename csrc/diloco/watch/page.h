// The files of page/, which the build puts into the program.
#pragma once

#include <string_view>

namespace diloco::watch {

extern const std::string_view kPageHtml, kPageCss, kPageJs;

}  // namespace diloco::watch
