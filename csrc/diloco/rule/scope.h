// Which parts of the rule apply under which settings. A value that the user has set is never changed.
#pragma once

#include <string>

#include "diloco/base/settings.h"

namespace diloco::rule {

// Whether the rule chooses the value of this setting.
bool is_fitted(const Settings& settings, const std::string& name);
// Whether the outer step is of the kind that the rule was tuned for, in a run that the syncer measures.
bool has_tuned_step(const Settings& settings);
// Whether the rule adapts the outer step to the learners and to each round. It then chooses all of that step's values.
bool adapts(const Settings& settings);
bool scales_inner(const Settings& settings);

}  // namespace diloco::rule
