// fit: what the preset may choose, and that a merge uses what the event log says. It does not judge what the core has measured.
#include <fmt/format.h>

#include <cmath>

#include "diloco/sim/invariants_impl.h"

namespace diloco::sim {

void ShardInvariants::Impl::check_fit(const MergeJob& job) {
  if (!settings.fit) return;
  for (const auto& [name, value] : fitted) {
    if (settings.given.contains(name)) fail("fit", fmt::format("the user has set {}, and the preset chooses {}", name, value));
  }
  const auto expect_used = [this](const char* name, float used) {
    const std::string logged = fitted.contains(name) ? fitted.at(name) : settings.get(name);
    if (used != static_cast<float>(std::stod(logged)))
      fail("fit", fmt::format("a merge uses {} = {}, and the log says {}", name, used, logged));
  };
  expect_used("outer_lr", job.outer.lr);
  expect_used("outer_momentum", job.outer.momentum);
  expect_used("iso_gain", job.iso.gain);

  if (sync_every() != settings.sync_every && sync_every() != settings.sync_every / 2) {
    fail("fit", fmt::format("sync_every = {} is fitted to {}", settings.sync_every, sync_every()));
  }
  if (fitted.contains("outer_momentum") && (job.outer.momentum < 0.25F || job.outer.momentum > 0.75F)) {
    fail("fit", fmt::format("outer_momentum is fitted to {}", job.outer.momentum));
  }
  const double length = job.outer.lr * (1.0 + job.outer.momentum), tuned = settings.outer_lr * (1.0 + settings.outer_momentum);
  if (fitted.contains("outer_lr") && std::abs(length - tuned) > 0.01) {  // The rate is rounded to hundredths.
    fail("fit", fmt::format("an outer step is {} times a new update, and the preset was tuned for {}", length, tuned));
  }
}

}  // namespace diloco::sim
