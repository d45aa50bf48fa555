#include "diloco/core/learner/island_lead.h"

#include <utility>

namespace diloco::learner_core {

IslandOrders IslandLead::orders(bool plan_known) {
  IslandOrders out;
  out.incarnation = options().incarnation;
  out.sessions.clear();
  for (const ShardLink& link : links_) out.sessions.push_back({link.session, link.session == 0 ? 0 : link.lane_token});
  out.progress = context().progress();
  out.max_tokens = settings().max_tokens;
  out.inner_scale = context().inner_scale();
  if (!plan_known || !model_.plan()) return out;
  out.colour = counters().colour_met;
  out.fragments.resize(fragments_.size());
  for (LearnerFragment& fragment : fragments_) fragment.make_newest_pending();
  adoptions_.check_carry();
  for (FragmentId p = 0; p < fragments_.size(); ++p) {
    LearnerFragment& fragment = fragments_[p];
    FragmentOrder& order = out.fragments[p];
    order.stage = !fragment.staging && staging_.wants_staging(p);
    order.coarseness = fragment.coarseness;
    // Back first, whatever has arrived: a version may not be at all ranks yet, and what stays poisoned in one fragment is
    // in all of them after the next step.
    if (!fragment.readopt && adoptions_.wants_adoption(p)) {
      fragment.ordered = adoptions_.adoption_of(p, *fragment.pending);
      order.adopt = fragment.pending->version;
      order.prepare = adoptions_.announces(p) && (order.stage || fragment.prepared_step != steps());
    } else if (fragment.readopt && !fragment.anchor_sending) {
      fragment.ordered = AdoptPlan{AdoptFormula::kOverwrite, {}, fragment.readopt, fragment.is_poisoned(), true};
      order.back = true;
    }
    if (const auto& how = fragment.ordered) {
      order.formula = how->formula;
      order.sent_step = how->merged ? how->merged->steps_at_to : 0;
      order.sent_base = how->merged ? how->merged->staged.base : Version{};
      order.dropped = how->drop.has_value();
      order.reset_inner_state = how->reset;
    }
    std::size_t kept = 0;
    for (auto image = fragment.ledger.sent().rbegin(); image != fragment.ledger.sent().rend() && kept < kCopiesKept; ++image) {
      order.kept[kept++] = image->steps_at_to;
    }
  }
  return out;
}

IslandReport IslandLead::report() const {
  IslandReport out;
  out.leave_within_s = context().asked_to_finish();
  for (const LearnerFragment& fragment : fragments_) {
    out.ready.push_back(fragment.anchor_sending ? Version{} : fragment.pending_version());
    out.arrived.emplace_back(fragment.pending_version());
    out.kinds.push_back(fragment.pending ? fragment.pending->kind : PayloadKind::kImage);
  }
  return out;
}

bool IslandLead::busy() const {
  for (FragmentId p = 0; p < fragments_.size(); ++p) {
    const LearnerFragment& fragment = fragments_[p];
    if (staging_.wants_staging(p) || adoptions_.wants_adoption(p) || fragment.ready || fragment.readopt) return true;
  }
  return false;
}

void IslandLead::on_island_planned(const IslandPlanned& event) {
  planned_ = event.plan;
  if (planned_->leave_within_s > 0.0) context().ask_to_finish(planned_->leave_within_s);
  adoptions_.record_snapshot(planned_->orders.colour);
  for (FragmentId p = 0; p < planned_->orders.fragments.size(); ++p) {
    if (!planned_->orders.fragments[p].stage) continue;
    staging_.stage(p, planned_->orders.fragments[p].coarseness);
    fragments_[p].staged_step = steps();
    // The other ranks have a new copy now; an older one of this rank must not be sent.
    if (!fragments_[p].staging) fragments_[p].staged.reset();
  }
}

void IslandLead::adopt_planned() {
  const auto plan_now = std::exchange(planned_, nullptr);
  for (FragmentId p = 0; p < plan_now->orders.fragments.size(); ++p) {
    const auto how = std::exchange(fragments_[p].ordered, std::nullopt);
    if (!how || !plan_now->go(p)) continue;
    if (how->back) {
      adoptions_.readopt(p, how->reset);
    } else if (plan_now->orders.fragments[p].prepare) {
      adoptions_.prepare(p, *fragments_[p].pending, *how);
    } else {
      const ReadyImage image = *std::exchange(fragments_[p].pending, std::nullopt);
      adoptions_.adopt_as(p, image, *how);
    }
  }
}

}  // namespace diloco::learner_core
