#include "diloco/core/syncer/permissions.h"

#include <fmt/format.h>

#include <algorithm>
#include <array>

#include "diloco/core/admission.h"

namespace diloco::syncer_core {

namespace {

struct Permission {
  Right right;
  std::array<bool, 3> of_party;  // The order is operator, local learner, invited site.
  const char* deed;
};

constexpr auto kPermissions = std::to_array<Permission>({
    {Right::kRead, {true, true, true}, "read the status and the weights"},
    {Right::kTrain, {true, true, true}, "train"},
    {Right::kDrainOwn, {true, true, true}, "drain its own learners"},
    {Right::kConfirm, {true, true, true}, "confirm the model, or offer to host shards"},
    {Right::kDefineData, {true, true, false}, "define the run's data"},
    {Right::kSteer, {true, false, false}, "steer the run"},
    {Right::kEndRun, {true, false, false}, "end the run"},
    {Right::kSnapshot, {true, false, false}, "take a snapshot"},
});

const Permission& permission_for(Right right) { return *std::ranges::find(kPermissions, right, &Permission::right); }

// The launcher lists a site's key for `SITE.learner-*`, and that of the site which began the run for `learner-*`. Invitations stay on
// the list when a run continues without sites.
bool is_invited(std::string_view ids, const SyncerCoreOptions& syncer) {
  if (ids.empty() || ids == (syncer.site.empty() ? "learner-*" : syncer.site + ".learner-*")) return false;
  return !syncer.timeline.empty() || ids.ends_with(".learner-*");
}

}  // namespace

// The key counts before the address, because a tunnel makes any site look local.
Party party_of(const FrameEvent& frame, const SyncerCoreOptions& syncer) {
  if (frame.admitted_as == kOperator) return Party::kOperator;
  if (is_invited(frame.admitted_as, syncer)) return Party::kInvitedSite;
  return frame.loopback ? Party::kOperator : Party::kLocalLearner;
}

Right right_for(const Ctl& command, std::string_view ids) {
  if (command.order == Order::kStop || command.order == Order::kFinalise) return Right::kEndRun;
  return command.order == Order::kDrain && !ids.empty() && may_be(ids, command.learner) ? Right::kDrainOwn : Right::kSteer;
}

bool may(Party party, Right right) { return permission_for(right).of_party.at(static_cast<std::size_t>(party)); }

std::string refusal_of(Party party, Right right) {
  const char* deed = permission_for(right).deed;
  if (party == Party::kInvitedSite) {
    return fmt::format("expected the operator's key to {}, got that of an invited site; ask the first site to do it", deed);
  }
  return fmt::format(
      "this syncer accepts control commands only from its own machine, or with the operator's key; to {}, use that key or run the "
      "command there, on a loopback address",
      deed);
}

}  // namespace diloco::syncer_core
