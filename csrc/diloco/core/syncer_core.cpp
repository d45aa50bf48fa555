#include "diloco/core/syncer_core.h"

#include "diloco/core/syncer/machine.h"

namespace diloco {

struct SyncerCore::Impl {
  explicit Impl(SyncerCoreOptions options) : tables(std::move(options)) {}
  syncer_core::Tables tables;
  syncer_core::Machine machine{tables};
};

SyncerCore::SyncerCore(SyncerCoreOptions options) : impl_(std::make_unique<Impl>(std::move(options))) {}
SyncerCore::~SyncerCore() = default;
std::vector<SyncerAction> SyncerCore::handle(const SyncerEvent& event, TimePoint now) {
  return impl_->machine.handle(event, now);
}
TimePoint SyncerCore::next_deadline() const { return impl_->machine.next_deadline(); }
std::shared_ptr<const FragmentState> SyncerCore::fragment(FragmentId fragment) const {
  return fragment < impl_->tables.fragments.size() ? impl_->tables.fragments[fragment].state : nullptr;
}
std::shared_ptr<const FragmentState> SyncerCore::newest(FragmentId fragment) const {
  return impl_->tables.fragments.newest(fragment);
}
const Plan& SyncerCore::plan() const { return impl_->tables.fragments.plan(); }
const Layout& SyncerCore::layout() const {
  static const Layout none;
  const auto& layout = impl_->tables.fragments.layout();
  return layout ? *layout : none;
}
std::uint64_t SyncerCore::epoch() const { return impl_->tables.context.epoch(); }
bool SyncerCore::is_paused() const { return impl_->tables.context.paused(); }
std::map<std::string, std::string> SyncerCore::ordered_settings() const { return impl_->machine.ordered_settings(); }
std::string SyncerCore::data_records() const { return impl_->machine.data_records(); }
void SyncerCore::recall_figures(const FigureReport& earlier) { impl_->machine.recall_figures(earlier); }
std::uint64_t SyncerCore::payload_bytes_held() const { return impl_->machine.payload_bytes_held(); }
std::vector<std::size_t> SyncerCore::parts_of_learners() const {
  std::vector<std::size_t> parts;
  for (const auto& session : impl_->tables.sessions.live()) parts.push_back(session.lanes.size());
  return parts;
}
std::string SyncerCore::status_json(TimePoint now) const {
  impl_->tables.context.set_time(now);
  return impl_->machine.status_json();
}

}  // namespace diloco
