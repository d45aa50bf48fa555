#include "diloco/forecast/learner_node.h"

#include <fmt/format.h>

#include <algorithm>
#include <cmath>
#include <numbers>
#include <random>
#include <utility>

#include "diloco/base/errors.h"
#include "diloco/rule/constants.h"

namespace diloco::forecast {
namespace {

constexpr double kStepJitter = 0.03;  // Without any, all learners would stay in phase, as real ones never do.
// During a longer wait, one boundary stands for several steps. All of the rule's thresholds are far below.
constexpr double kMostBoundaries = 400.0;
constexpr Seconds kPatienceS = 1e9;

}  // namespace

LearnerNode::LearnerNode(Agenda& agenda, StandIn& model, Peers& peers, const RunSetup& setup, std::size_t site, std::size_t index)
    : agenda_(agenda), model_(model), peers_(peers), setup_(setup), site_(site), index_(index), tick_(agenda, [this] { feed(Tick{}); }) {}

void LearnerNode::start(std::uint32_t shards) {
  LearnerCoreOptions options;
  options.learner_id = fmt::format("learner-{}", index_);
  options.incarnation = index_ + 1;
  options.layout = model_.layout();
  options.shards = shards;
  options.prepares = setup_.reacts_late;
  options.own_weights = 1;  // A launch gives all learners the same first weights.
  options.source = Source::kLaunchedOptimizer;
  options.run_id = kTimeline;
  options.random = std::mt19937_64(index_);
  options.read_anchor = [](FragmentId, std::uint64_t, std::span<std::byte> out) { std::ranges::fill(out, std::byte{}); };
  core_.emplace(std::move(options));
  feed(OptimizerReported{.orthogonal = setup_.orthogonal, .momentum = 0.9, .scalable = true});
  feed(Tick{});
}

double LearnerNode::exact_steps() const {
  const double done = state_ == State::kStepping ? (agenda_.now() - step_began_at_) / (step_ends_at_ - step_began_at_) : 0.0;
  return static_cast<double>(steps_) + done * static_cast<double>(stride_);
}

void LearnerNode::feed(const LearnerEvent& event) {
  handle(event);
  if (state_ == State::kJoining && core_->joined()) {
    handle(JoinAdopt{});
    handle(AdoptsDone{});
    peers_.has_begun(*this);
    peers_.is_complete(0) ? leave() : begin_step();
  } else if (state_ == State::kHolding) {
    if (handle(Recheck{})) handle(StagesDone{});
    leave_boundary();
  }
}

bool LearnerNode::handle(const LearnerEvent& event) {
  bool has_staged = false;
  for (LearnerAction& action : core_->handle(event, agenda_.now())) {
    if (auto* frame = std::get_if<SendOn>(&action)) {
      peers_.send(*this, *frame);
    } else if (const auto* stage = std::get_if<Stage>(&action)) {
      const PayloadLayout& layout = core_->payload(stage->fragment, PayloadKind::kContribution);
      const Image& update = model_.payload(stage->fragment, PayloadKind::kContribution, layout, stage->out->coarseness);
      std::ranges::copy(update.bytes->bytes(), stage->out->bytes->data());
      busy_s_ += setup_.encode_s * model_.share_of(layout);
      has_staged = true;
    } else if (const auto* adoption = std::get_if<AdoptFragment>(&action)) {
      busy_s_ += setup_.adopt_s * model_.share_of(core_->payload(adoption->fragment, PayloadKind::kImage));
      if (adoption->image && !adoption->change && model_.settings().sends_changes()) peers_.catches_up();
    } else if (const auto* dropped = std::get_if<Discard>(&action)) {
      dropped_steps_ += static_cast<double>(dropped->to - dropped->from) / static_cast<double>(setup_.fragments.size());
    } else if (const auto* connect = std::get_if<ConnectChannel>(&action)) {
      peers_.connect(*this, connect->shard, connect->channel);
    } else if (const auto* drop = std::get_if<DropChannel>(&action)) {
      peers_.disconnect(*this, drop->shard, drop->channel);
    } else if (const auto* rejected = std::get_if<Rejected>(&action)) {
      throw ConfigError("the syncer would refuse a learner: " + rejected->reject.text);
    }
  }
  tick_.set(core_->next_deadline());
  return has_staged;
}

void LearnerNode::begin_step() {
  state_ = State::kStepping;
  const double turn = std::fmod(std::numbers::phi * static_cast<double>((steps_ + 1) * (index_ + 1)), 1.0);
  const Seconds step_s = setup_.sites[site_].step_s * (1.0 + kStepJitter * (2.0 * turn - 1.0));
  const bool may_stride = steps_ >= rule::kEarlySteps && model_.settings().mode == Mode::kDecoupled;
  stride_ = may_stride ? 1 + static_cast<std::uint64_t>(peers_.longest_wait_s() / (kMostBoundaries * step_s)) : 1;
  step_began_at_ = agenda_.now();
  step_ends_at_ = step_began_at_ + static_cast<double>(stride_) * step_s + std::exchange(busy_s_, 0.0);
  agenda_.at(step_ends_at_, [this] { end_step(); });
}

void LearnerNode::end_step() {
  steps_ += stride_;
  if (is_copying_) handle(CopiesDone{});
  handle(Boundary{stride_});
  is_finishing_ = peers_.is_complete(core_->progress().tokens);
  is_copying_ = setup_.reacts_late && model_.settings().mode == Mode::kDecoupled && !is_finishing_;
  handle(StagesDone{is_copying_});
  if (is_finishing_) {
    handle(AdoptsDone{});
    if (handle(FinishEvent{.within_s = kPatienceS, .stays = true})) handle(StagesDone{});
  }
  leave_boundary();
}

void LearnerNode::leave_boundary() {
  const bool holds = core_->holding();
  handle(AdoptsDone{});
  if (holds) {
    state_ = State::kHolding;
  } else if (is_finishing_) {
    leave();
  } else {
    begin_step();
  }
}

void LearnerNode::leave() {
  state_ = State::kClosed;
  handle(CloseEvent{kPatienceS});
}

}  // namespace diloco::forecast
