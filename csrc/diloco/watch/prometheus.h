// The status of one syncer shard in the text format of Prometheus. Each shard is scraped by itself.
#pragma once

#include <string>

namespace diloco::watch {

std::string prometheus_text(const std::string& status_json);

}  // namespace diloco::watch
