#include "diloco/core/syncer/supplements.h"

#include <algorithm>

#include "diloco/core/admission.h"
#include "diloco/wire/supplement.h"

namespace diloco::syncer_core {

void Supplements::on_request(const FrameEvent& frame) {
  const auto put_off = [&](const char* why) {
    send(frame.peer, MessageType::kSupplement, nullptr, why).flags = static_cast<std::uint8_t>(SupplementOutcome::kLater);
  };
  const auto verb = static_cast<SupplementVerb>(frame.header.flags);
  const Life* life = ledger_.life_of(frame.header.incarnation);
  if (verb > SupplementVerb::kGet && !(life && may_be(frame.admitted_as, life->learner))) {
    return put_off("only a learner that has joined this syncer may send files, with its own key");
  }
  const bool gets = verb == SupplementVerb::kGet;
  if (gets || verb == SupplementVerb::kPut) {
    TokenBucket& cap = gets ? context().down_cap() : context().up_cap();
    if (!cap.open(now())) return put_off("the rounds take all of bandwidth_cap_bytes_per_s");
    const std::uint64_t bytes = gets ? std::min(frame.header.total, kSupplementPieceBytes) : frame.payload.size();
    cap.pass(bytes, settings().bandwidth_cap_bytes_per_s, now());
  }
  emit(ServeSupplement{frame.peer, frame.header, {reinterpret_cast<const char*>(frame.payload.data()), frame.payload.size()}});
}

}  // namespace diloco::syncer_core
