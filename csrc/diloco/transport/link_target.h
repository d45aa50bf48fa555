// Key files may be symbolic links, as Kubernetes mounts them. The file that a link leads to is what is checked and read.
#pragma once

#include <filesystem>
#include <string>
#include <system_error>

namespace diloco {

// Follows links in the last component only. Kubernetes updates a secret by replacing a link to a directory, which therefore has to
// stay in the path. A loop of links is returned as a link, which the reader refuses.
inline std::string link_target(const std::string& path) {
  constexpr int kMostLinks = 40;  // as in the kernel
  std::filesystem::path file = path;
  for (int followed = 0; followed < kMostLinks; ++followed) {
    std::error_code no_link;
    const auto target = std::filesystem::read_symlink(file, no_link);
    if (no_link) break;
    file = file.parent_path() / target;
  }
  return file.string();
}

}  // namespace diloco
