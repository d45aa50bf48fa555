// The supplements in a state directory, as SUPPLEMENT messages read and write them. All state is in the files, so an upload goes on
// after a restart of either side. One thread at a time may use a folder.
#pragma once

#include <filesystem>
#include <string>
#include <string_view>

#include "diloco/core/syncer_core.h"
#include "diloco/wire/supplement.h"

namespace diloco {

// It tells the contents of two files of one name apart. Throws StorageError.
std::uint64_t supplement_stamp(const std::filesystem::path& file);

OutFrame supplement_reply(SupplementOutcome outcome, std::string body = {}, std::uint64_t offset = 0);

// It waits for the disk. `state_dir` is empty if the syncer has none.
OutFrame serve_supplement(const std::filesystem::path& state_dir, const Header& request, std::string_view body);

}  // namespace diloco
