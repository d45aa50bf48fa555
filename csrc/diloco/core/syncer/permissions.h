// Who may do what at a syncer. SECURITY.md has the same table. Which learner ids a key may use is a separate question, which
// core/admission.h answers.
#pragma once

#include <cstdint>
#include <string>

#include "diloco/core/syncer_core.h"

namespace diloco::syncer_core {

enum class Party : std::uint8_t { kOperator, kLocalLearner, kInvitedSite };

enum class Right : std::uint8_t { kRead, kTrain, kDrainOwn, kConfirm, kDefineData, kSteer, kEndRun, kSnapshot };

Party party_of(const FrameEvent& frame, const SyncerCoreOptions& syncer);
// `ids` are those of the sender's key.
Right right_for(const Ctl& command, std::string_view ids);
bool may(Party party, Right right);
std::string refusal_of(Party party, Right right);

}  // namespace diloco::syncer_core
