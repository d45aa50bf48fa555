// The learner nodes: inner steps, boundaries, and the parameters that the core only decides about.
#include <algorithm>
#include <limits>
#include <utility>

#include "diloco/codec/codec.h"
#include "diloco/core/digest.h"
#include "diloco/kernels/kernels.h"
#include "diloco/sim/cluster_impl.h"

namespace diloco::sim {

namespace {

// When so many seconds outside of its pauses will have passed.
TimePoint end_of_work(LearnerNode& node, TimePoint from, Seconds work) {
  const auto& pauses = node.spec.pauses;
  while (node.next_pause < pauses.size() && pauses[node.next_pause].to_s <= from) ++node.next_pause;
  TimePoint at = from;
  for (std::size_t k = node.next_pause; k < pauses.size(); ++k) {
    if (at + work <= pauses[k].from_s) break;
    work -= std::max(0.0, pauses[k].from_s - at);
    at = pauses[k].to_s;
  }
  return at + work;
}

void follow_layout(LearnerNode& node) {
  if (node.names.empty()) return;
  const std::vector<TensorSpec>& run = node.core->layout().tensors;
  for (std::size_t i = 0; i < run.size(); ++i) {
    const auto at = static_cast<std::size_t>(std::ranges::find(node.names, run[i].name) - node.names.begin());
    if (at == i || at == node.names.size()) continue;
    std::swap(node.names[i], node.names[at]);
    std::swap(node.local[i], node.local[at]);
    std::swap(node.anchor[i], node.anchor[at]);
  }
}

std::vector<std::string> names_of(const Layout& layout) {
  std::vector<std::string> names;
  for (const TensorSpec& tensor : layout.tensors) names.push_back(tensor.name);
  return names;
}

}  // namespace

void Cluster::Impl::first_parameters(std::size_t i, const Layout& layout) {
  LearnerNode& node = nodes[i];
  Stream random(draw(options.seed, Purpose::kParameters, i, node.life));
  node.local.clear();
  const bool other_orders = std::ranges::any_of(options.learners, [](const LearnerSpec& one) { return one.layout.has_value(); });
  node.names = other_orders ? names_of(layout) : std::vector<std::string>();
  for (const auto& tensor : layout.tensors) {
    std::vector<float> values(tensor.numel());
    for (auto& value : values) value = static_cast<float>(random.uniform(-0.5, 0.5));
    node.local.push_back(std::move(values));
  }
  if (options.training.begin) options.training.begin(i, node.local);
  node.anchor = node.local;
}

void Cluster::Impl::start_learner(std::size_t i) {
  kill_learner(i);
  LearnerNode& node = nodes[i];
  ++node.life;
  node.incarnation = draw(options.seed, Purpose::kIncarnation, i, node.life) | 1;
  node.steps = 0;
  node.holding = node.frozen = node.rejected = node.copying = node.finishing = node.leasing = false;
  node.lease = {};
  node.poison = LearnerNode::Poison::kNone;
  node.clock_ahead = 0.0;
  node.held.clear();
  node.alarm = {};
  node.peers.assign(kChannels * options.shards, 0);
  LearnerCoreOptions core;
  core.learner_id = node.spec.id;
  core.host = "sim";
  core.pid = i + 1;
  core.incarnation = node.incarnation;
  core.layout = node.spec.layout.value_or(options.layout);
  core.endpoint_text = "sim";
  core.shards = options.shards;
  core.staging_bytes = options.settings.staging_bytes;
  core.prepares = node.spec.late_copies;
  core.random = Stream(draw(options.seed, Purpose::kLearnerCore, i, node.life));
  core.read_anchor = [this, i](FragmentId p, std::uint64_t offset, std::span<std::byte> out) {
    const PayloadLayout& layout = nodes[i].core->payload(p, PayloadKind::kAnchor);
    std::vector<std::byte> bytes(layout.bytes);
    for (const auto& segment : layout.segments) {
      encode(Codec::kF32, nodes[i].anchor[segment.tensor].data() + segment.first, segment.numel, bytes.data() + segment.byte_offset);
    }
    std::copy_n(bytes.begin() + static_cast<std::ptrdiff_t>(offset), out.size(), out.begin());
  };
  if (options.hooks.change_learner) options.hooks.change_learner(i, core);
  first_parameters(i, core.layout);
  for (std::size_t t = 0; t < node.anchor.size(); ++t) core.own_weights += digest_of_tensor(core.layout.tensors[t].name, node.anchor[t]);
  node.core = std::make_unique<LearnerCore>(std::move(core));
  invariants.learner_starts(i, node.incarnation);
  update_well(i);
  feed_learner(i, Tick{});
  if (node.spec.stride > 0.0) report_optimizer(i);
  else if (node.spec.orthogonal) feed_learner(i, OptimizerReported{.orthogonal = true});
  if (const auto report = std::exchange(node.first_report, std::nullopt)) feed_learner(i, *report);
  push_step(i);
}

void Cluster::Impl::kill_learner(std::size_t i) {
  LearnerNode& node = nodes[i];
  if (!node.core) return;
  node.core.reset();
  ++node.life;
  invariants.learner_dies(i);
  update_well(i);
  for (const PeerId peer : std::vector(node.peers)) close_connection(peer, true, false);
  node.held.clear();
}

// The time a process did not run is left out of its clock (base/core_clock.h).
void Cluster::Impl::freeze_learner(std::size_t i, bool frozen) {
  LearnerNode& node = nodes[i];
  if (frozen == node.frozen) return;
  node.frozen = frozen;
  update_well(i);
  if (frozen) {
    node.frozen_at = now;
    return;
  }
  node.clock_ahead -= now - node.frozen_at;
  if (!node.cut_off) release(node.held);
  call_at(now, [this, i, life = node.life] {
    if (life == nodes[i].life) feed_learner(i, Tick{});
  });
}

// A learner in a pause is not waited for by the invariants, either.
void Cluster::Impl::push_pause(std::size_t i, std::size_t pause) {
  const auto& pauses = nodes[i].spec.pauses;
  if (pause == pauses.size()) return;
  call_at(pauses[pause].from_s, [this, i, pause] {
    nodes[i].paused = true;
    update_well(i);
    call_at(nodes[i].spec.pauses[pause].to_s, [this, i, pause] {
      nodes[i].paused = false;
      update_well(i);
      push_pause(i, pause + 1);
    });
  });
}

void Cluster::Impl::push_step(std::size_t i) {
  LearnerNode& node = nodes[i];
  const double jitter = 2.0 * unit(draw(options.seed, Purpose::kStepTime, i, node.life, node.steps)) - 1.0;
  push(end_of_work(node, now, node.spec.step_s * (1.0 + node.spec.jitter * jitter)),
       {EventKind::kStep, static_cast<std::uint32_t>(i), 0, node.life, 0, Channel::kControl, {}, {}});
}

void Cluster::Impl::step(std::size_t i) {
  LearnerNode& node = nodes[i];
  if (node.finishing || (node.spec.awaits_weights && node.steps == 0 && await_weights(i))) return;
  if (options.leased_samples > 0) read_sample(i);
  std::uint64_t tokens = train(i);
  ++node.steps;
  node.tokens += tokens;
  invariants.made_step(i, tokens);
  if (plant == Plant::kLyingLearner && !planted) {
    planted = true;
    tokens += 1;
  }
  if (std::exchange(node.copying, false)) feed_learner(i, CopiesDone{});
  feed_learner(i, Boundary{tokens});
  node.copying = node.spec.late_copies && options.settings.mode == Mode::kDecoupled;
  feed_learner(i, StagesDone{node.copying});
  finish_boundary(i);
}

bool Cluster::Impl::await_weights(std::size_t i) {
  constexpr Seconds kPollS = 0.05;
  LearnerNode& node = nodes[i];
  node.paused = !node.core->joined();
  update_well(i);
  feed_learner(i, JoinAdopt{});
  feed_learner(i, AdoptsDone{});
  if (node.paused) push(now + kPollS, {EventKind::kStep, static_cast<std::uint32_t>(i), 0, node.life, 0, Channel::kControl, {}, {}});
  return node.paused;
}

std::uint64_t Cluster::Impl::train(std::size_t i) {
  LearnerNode& node = nodes[i];
  std::uint64_t tokens = node.spec.tokens_per_step;
  if (node.spec.token_jitter > 0) {
    tokens += draw(options.seed, Purpose::kTokens, i, node.life, node.steps) % (node.spec.token_jitter + 1);
  }
  if (node.spec.stride > 0.0) report_optimizer(i);
  if (options.training.step) tokens = options.training.step(i, node.local);
  else walk(i);
  if (node.poison != LearnerNode::Poison::kNone) {
    const float bad = node.poison == LearnerNode::Poison::kNan ? std::numeric_limits<float>::quiet_NaN() : 3e38f;
    for (auto& tensor : node.local) std::fill(tensor.begin(), tensor.end(), bad);
    invariants.poisoned(i, node.poison == LearnerNode::Poison::kHuge);
    node.poison = LearnerNode::Poison::kNone;
  }
  return tokens;
}

// The schedule changes in stairs, because each change sends a heartbeat, and some links are very slow.
void Cluster::Impl::report_optimizer(std::size_t i) {
  LearnerNode& node = nodes[i];
  const LearnerSpec& spec = node.spec;
  const double decayed = spec.decay_s > 0.0 ? std::max(0.1, 1.0 - (now - spec.warm_up_s) / spec.decay_s) : 1.0;
  const double share = std::max(1.0, std::floor(10.0 * (now < spec.warm_up_s ? now / spec.warm_up_s : decayed))) / 10.0;
  const double peak = spec.is_sgd ? 0.0 : spec.stride, scale = node.core->inner_scale().rate;
  node.rate = share * scale;
  feed_learner(i, OptimizerReported{spec.orthogonal, share * peak, 0.9, spec.announces_peak ? peak : 0.0, true, scale});
}

void Cluster::Impl::walk(std::size_t i) {
  LearnerNode& node = nodes[i];
  Stream random(draw(options.seed, Purpose::kWalk, i, node.life, node.steps));
  const auto move = [&](float& value) {
    value -= static_cast<float>(node.rate * options.learning_rate * (value - node.spec.target + random.uniform(-0.5, 0.5)));
  };
  for (auto& tensor : node.local) {
    if (!options.light) std::for_each(tensor.begin(), tensor.end(), move);
    else if (!tensor.empty()) move(tensor[node.steps % tensor.size()]);
  }
}

void Cluster::Impl::finish_boundary(std::size_t i) {
  LearnerNode& node = nodes[i];
  if (!node.core) return;
  if (node.core->holding()) {
    if (options.settings.mode == Mode::kDecoupled && !node.finishing) {
      invariants.fail("never_waits", node.spec.id + " holds at a boundary for " + node.core->holding_for());
    }
    if (!node.holding) node.hold_since = now;
    node.holding = true;
    feed_learner(i, AdoptsDone{});  // of rounds that were late
    return;
  }
  if (node.holding) node.longest_hold = std::max(node.longest_hold, now - node.hold_since);
  node.holding = false;
  feed_learner(i, AdoptsDone{});
  if (!node.finishing) return push_step(i);
  if (node.lingers) return;
  constexpr Seconds kGoodbyeS = 5.0;
  feed_learner(i, CloseEvent{kGoodbyeS, 0});
}

void Cluster::Impl::feed_learner(std::size_t i, const LearnerEvent& event) {
  LearnerNode& node = nodes[i];
  if (!node.core) return;
  auto actions = node.core->handle(event, learner_now(node));
  follow_layout(node);
  bool staged = false;
  for (auto& action : actions) staged = run(i, action) || staged;
  const bool in_hold = std::holds_alternative<Recheck>(event) || std::holds_alternative<FinishEvent>(event);
  if (staged && in_hold) feed_learner(i, StagesDone{});
  if (!node.core) return;
  invariants.after_learner();
  set_alarm(node.alarm, seen_from_outside(node.core->next_deadline(), node.clock_ahead), EventKind::kLearnerTick,
            static_cast<std::uint32_t>(i), 0, node.life);
  const bool outside = std::holds_alternative<ChannelFrame>(event) || std::holds_alternative<Tick>(event);
  if (node.holding && outside) {
    feed_learner(i, Recheck{});
    finish_boundary(i);
  }
}

bool Cluster::Impl::run(std::size_t i, LearnerAction& action) {
  LearnerNode& node = nodes[i];
  if (auto* send = std::get_if<SendOn>(&action)) {
    invariants.shard(send->shard).from_learner(i, send->frame);
    send_up(node.peers[line_of(send->shard, send->channel)], std::move(send->frame));
  } else if (auto* staging = std::get_if<Stage>(&action)) {
    stage(i, *staging);
    return true;
  } else if (auto* adopt = std::get_if<AdoptFragment>(&action)) {
    apply(i, *adopt);
  } else if (auto* cut = std::get_if<Cut>(&action)) {
    cuts.push_back({i, node.incarnation, std::move(*cut), node.local, node.anchor});
  } else if (auto* progress = std::get_if<Progress>(&action)) {
    invariants.progress(i, progress->tokens);
  } else if (auto* discard = std::get_if<Discard>(&action)) {
    invariants.discarded(i, *discard);
  } else if (auto* connect = std::get_if<ConnectChannel>(&action)) {
    const auto attempt = ++node.attempts[line_of(connect->shard, connect->channel)];
    push(now + node.link.delay_s,
         {EventKind::kConnect, static_cast<std::uint32_t>(i), connect->shard, node.life, attempt, connect->channel, {}, {}});
  } else if (auto* drop = std::get_if<DropChannel>(&action)) {
    const std::size_t place = line_of(drop->shard, drop->channel);
    ++node.attempts[place];
    close_connection(node.peers[place], true, false);
  } else if (auto* text = std::get_if<Log>(&action)) {
    hash_text(text->text);
    if (options.keep_lines) logs.push_back(node.spec.id + ": " + text->text);
  } else if (auto* rejected = std::get_if<Rejected>(&action)) {
    node.rejected = true;
    update_well(i);
    if (options.keep_lines) logs.push_back(node.spec.id + ": rejected: " + rejected->reject.text);
  } else if (auto* gave_up = std::get_if<GaveUp>(&action)) {
    node.rejected = true;
    update_well(i);
    if (options.keep_lines) logs.push_back(node.spec.id + ": rejected: " + gave_up->text);
  }
  return false;
}

void Cluster::Impl::stage(std::size_t i, const Stage& stage) {
  LearnerNode& node = nodes[i];
  const PayloadLayout& layout = node.core->payload(stage.fragment, PayloadKind::kContribution);
  for (const auto& segment : layout.segments) {
    const std::uint64_t at = segment.element_offset;
    const std::vector<float> zeros(segment.buffer ? segment.numel : 0);  // a buffer travels as its value (fragment/buffers.h)
    const float* origin = segment.buffer ? zeros.data() : node.anchor[segment.tensor].data() + segment.first;
    const kernels::Values values{origin, node.local[segment.tensor].data() + segment.first,
                                 stage.residual ? stage.residual->f32() + at : nullptr, stage.left ? stage.left->f32() + at : nullptr,
                                 precision_of(node.core->layout().tensors[segment.tensor].dtype), stage.out->coarseness};
    encode(segment.codec, values, at, segment.numel, stage.seed, stage.out->bytes->data() + segment.byte_offset);
  }
  invariants.staged(i, stage, layout, node.anchor, node.local);
}

void Cluster::Impl::apply(std::size_t i, const AdoptFragment& adopt) {
  LearnerNode& node = nodes[i];
  const PayloadLayout& image = node.core->payload(adopt.fragment, adopt.layout());
  const PayloadLayout& contribution = node.core->payload(adopt.fragment, PayloadKind::kContribution);
  invariants.before_adoption(image, node.anchor, node.local);
  std::vector<float> next, sent;
  for (std::size_t s = 0; s < image.segments.size(); ++s) {
    const Segment& in = image.segments[s];
    const Segment& out = contribution.segments[s];
    const auto n = in.numel;
    next.assign(node.anchor[in.tensor].data() + in.first, node.anchor[in.tensor].data() + in.first + n);
    sent.resize(n);
    if (adopt.image && adopt.change) decode_onto(next.data(), in.codec, adopt.image->data() + in.byte_offset, n, next.data());
    else if (adopt.image) decode(in.codec, adopt.image->data() + in.byte_offset, n, next.data());
    if (adopt.rounds() && in.halved) kernels::round_to_bf16(next.data(), n);
    if (adopt.sent) decode(out.codec, adopt.sent->data() + out.byte_offset, n, sent.data());
    float* anchor = node.anchor[in.tensor].data() + in.first;
    float* local = node.local[in.tensor].data() + in.first;
    adopt_values({adopt.formula, next.data(), adopt.blend_alpha, adopt.sent ? sent.data() : nullptr}, anchor, local, n,
                 precision_of(node.core->layout().tensors[in.tensor].dtype));
    if (in.buffer) std::copy_n(anchor, n, local);
  }
  if (options.settings.sends_changes() || !adopt.image) {
    invariants.holds(i, adopt, node.core->payload(adopt.fragment, PayloadKind::kImage), node.anchor);
  }
  invariants.adopted(i, adopt, image, contribution, node.anchor, node.local);
}

}  // namespace diloco::sim
