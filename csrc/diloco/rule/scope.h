// Which parts of the rule apply under which settings. A value that the user has set is never changed.
#pragma once

#include <string>

#include "diloco/base/settings.h"

namespace diloco::rule {

// Whether the rule chooses the value of this setting.
bool is_fitted(const Settings& settings, const std::string& name);
// Whether the outer step is of the kind that the rule was tuned for, in a run that the syncer measures. The rule then adapts it to the
// learners and to each round.
bool adapts(const Settings& settings);
bool chooses_floor(const Settings& settings);
// Whether no value of the user's bears on the length of the outer step.
bool chooses_gains(const Settings& settings);
bool scales_inner(const Settings& settings);

}  // namespace diloco::rule
