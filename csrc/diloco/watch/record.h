// The record of a run in a directory: history.json, from which the next syncer continues the dashboard, and report.html, which is the
// dashboard as one file that needs no server.
#pragma once

#include <string>

#include "diloco/watch/run_view.h"

namespace diloco::watch {

// Returns what went wrong, or "". A history that cannot be read is kept under another name.
std::string restore_record(const std::string& directory, RunView& view);
// `view` is the JSON text of RunView::update(). Each file is replaced whole or not at all. Throws StorageError.
void store_record(const std::string& directory, const std::string& view);

}  // namespace diloco::watch
