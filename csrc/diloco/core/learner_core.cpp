#include "diloco/core/learner_core.h"

#include "diloco/base/errors.h"
#include "diloco/core/learner/machine.h"

namespace diloco {

struct LearnerCore::Impl {
  explicit Impl(LearnerCoreOptions options) : tables(std::move(options)) {}
  learner_core::LearnerTables tables;
  learner_core::LearnerMachine machine{tables};
};

LearnerCore::LearnerCore(LearnerCoreOptions options) {
  check_layout(options.layout);
  if (options.shards == 0) throw ConfigError("shards: expected at least 1, got 0");
  Settings settings;  // a learner that names the budget can follow it before it has reached the syncer
  if (const auto budget = options.insisted_settings.find("max_tokens"); budget != options.insisted_settings.end()) {
    settings.set(budget->first, budget->second);
  }
  impl_ = std::make_unique<Impl>(std::move(options));
  impl_->tables.context.set_settings(std::move(settings));
}
LearnerCore::~LearnerCore() = default;
std::vector<LearnerAction> LearnerCore::handle(const LearnerEvent& event, TimePoint now) {
  return impl_->machine.handle(event, now);
}
TimePoint LearnerCore::next_deadline() const { return impl_->machine.next_deadline(); }
bool LearnerCore::holding() const { return impl_->machine.boundaries().holding(); }
bool LearnerCore::joined() const { return impl_->machine.joined(); }
Seconds LearnerCore::asked_to_finish() const { return impl_->tables.context.asked_to_finish(); }
std::string LearnerCore::holding_for() const { return impl_->machine.boundaries().holding_for(); }
const Plan* LearnerCore::plan() const { return impl_->tables.model.plan(); }
const Layout& LearnerCore::layout() const { return impl_->tables.model.layout(); }
const Settings& LearnerCore::settings() const { return impl_->tables.context.settings(); }
const PayloadLayout& LearnerCore::payload(FragmentId fragment, PayloadKind kind) const {
  return impl_->tables.model.payload(fragment, kind);
}
LearnerStats LearnerCore::stats() const { return impl_->machine.stats(); }
RunProgress LearnerCore::progress() const { return impl_->tables.context.progress(); }
bool LearnerCore::has_stopped_early() const { return impl_->tables.context.counters().has_stopped_early; }
InnerScale LearnerCore::inner_scale() const { return impl_->tables.context.inner_scale(); }

bool LearnerCore::busy() const { return impl_->machine.lead().busy(); }
IslandOrders LearnerCore::orders(bool plan_known) { return impl_->machine.lead().orders(plan_known); }
IslandReport LearnerCore::report() const { return impl_->machine.lead().report(); }
const std::string& LearnerCore::welcome() const { return impl_->machine.connections().welcome(); }
ConstBufferPtr LearnerCore::arrived(FragmentId p, const Version& version) const {
  return impl_->tables.fragments[p].pending_bytes(version);
}

}  // namespace diloco
