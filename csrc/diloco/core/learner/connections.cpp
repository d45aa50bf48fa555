#include "diloco/core/learner/connections.h"

#include <fmt/format.h>
#include <fmt/ranges.h>

#include <algorithm>
#include <cmath>
#include <set>
#include <utility>

#include "diloco/base/amounts.h"
#include "diloco/core/learner/shard_check.h"

namespace diloco::learner_core {

namespace {

// A digest without a version says that the learner has that image from a disk.
void name_kept_weights(Hello& hello, const std::vector<Digest>& kept) {
  if (hello.adopted.empty()) {
    hello.adopted.resize(kept.size());
    hello.merged_to.resize(kept.size());
    hello.digests.resize(kept.size());
  }
  for (std::size_t p = 0; p < std::min(kept.size(), hello.adopted.size()); ++p) {
    if (hello.adopted[p].none()) hello.digests[p] = kept[p];
  }
}

}  // namespace

void Connections::on_channel_up(ShardLink& link, Channel channel) {
  if (channel == Channel::kControl && link.state == ShardLink::State::kConnecting) {
    link.state = ShardLink::State::kGreeting;
    say_hello(link);
  } else if (channel != Channel::kControl && link.state == ShardLink::State::kLaning) {
    links_.send(link, channel, {.type = MessageType::kLane, .transfer = link.lane_token});
    if (++link.lanes_up < link.lanes) return;
    link.state = ShardLink::State::kUp;
    link.failures = link.refusals = 0;
    link.trouble.clear();
    if (link.told_away) log(LogLevel::kWarning, "syncer-back", fmt::format("the {} is back", links_.name_of(link)));
    if (link.ever_joined) ++link.reconnects;
    link.told_away = link.told_stale = false;
    link.ever_joined = true;
    link.liveness.start(now(), settings().heartbeat_interval_s, settings().heartbeat_timeout_s);
    link.lane_watch.start(link.lanes, now());
    if (steps() > 0) links_.report(link);
    if (context().finish_by()) links_.say_finish(link);
  }
}

// Keys that do not fit will not by themselves. Still, one such handshake may have been of a syncer that was just ending; and a
// learner that has been in the run with its keys trains on, as they may be right again.
void Connections::on_channel_down(ShardLink& link, const ChannelDown& down) {
  constexpr unsigned kEnough = 3;
  link.refusals = down.refused ? link.refusals + 1 : 0;
  if (link.refusals == kEnough && !link.ever_joined) return refuse(Reject{"key", down.why});
  if (down.refused && down.why != link.trouble) link.told_away = false;  // worth another line
  lose(link, down.why, false);
}

void Connections::on_welcome(ShardLink& link, const Header& header, Bytes payload) {
  std::string why;
  const auto malformed = [&](const std::string& text) { refuse(Reject{"malformed", text}); };
  const auto welcome = decode_welcome(payload, &why);
  if (!welcome) return malformed("the syncer's WELCOME cannot be read: " + why);
  Settings from_syncer;
  try {
    from_syncer = Settings::from_map(welcome->settings);
    check_plan(welcome->plan, welcome->layout, options().shards);
  } catch (const std::exception& error) {
    return malformed(std::string("the syncer's WELCOME makes no sense: ") + error.what());
  }
  if (const auto difference = welcome_difference(link, *welcome, from_syncer); !difference.empty()) {
    return malformed(difference);
  }
  link.fragments = welcome->plan.size();
  for (FragmentId p = 0; p < fragments_.size(); ++p) {
    // The same syncer process says what it still holds. A restarted one will tell with its first version what the
    // recovered weights contain; until then nothing is known.
    if (!links_.serves(link, p) || header.epoch != link.epoch) continue;
    fragments_[p].ledger.forget_copies([&](const SentImage& image) {
      return image.staged.base.epoch == header.epoch && image.staged.to > welcome->merged_to[p] &&
             std::find(welcome->held.begin(), welcome->held.end(), std::pair(p, image.staged.to)) == welcome->held.end();
    });
    fragments_.discard(fragments_[p].ledger.shrink_limbo(DiscardReason::kOverwritten));
  }
  link.session = header.session;
  link.epoch = link.session_epoch = header.epoch;
  link.lane_token = welcome->lane_token;
  if (links_.size() > 1) link.settings = from_syncer.to_map();
  link.card = welcome->card;
  link.card_at = now();
  if (!std::ranges::all_of(links_, &ShardLink::ever_joined)) {
    if (auto text = foreign_shard(links_, from_syncer.heartbeat_interval_s); !text.empty()) return refuse({"shard", std::move(text)});
    if (auto text = untrained_shard(links_); !text.empty() && !std::exchange(said_untrained_, true))
      log(LogLevel::kWarning, "shard-untrained", text);
  }
  context().hear_progress(link.shard, header);
  context().hear_inner_scale(link.shard, welcome->inner_scale);
  context().set_settings(from_syncer);
  fragments_.take_plan(*welcome);
  // The shards may have begun with different learners, and the fixed tensors of shard 0 count.
  if (link.shard == 0 || !fixed_of_run_) welcome_body_.assign(reinterpret_cast<const char*>(payload.data()), payload.size());
  if (link.shard == 0) fixed_of_run_ = welcome->layout.fixed;
  say_versions(link, *welcome);
  link.lanes = static_cast<std::uint16_t>(settings().lanes);
  link.lanes_up = 0;
  link.told_spent = {};
  link.let_go = false;
  link.settled.reset();
  link.bulk.open(settings());
  links_.announce_credit(link, false);
  link.state = ShardLink::State::kLaning;
  link.liveness.start(now(), settings().heartbeat_interval_s, settings().heartbeat_timeout_s);
  beat(link);  // the syncer has waited for a heartbeat since it sent the WELCOME, and the bulk connection takes its time
  link.attempt_deadline = now() + settings().heartbeat_timeout_s;
  for (std::uint16_t lane = 0; lane < link.lanes; ++lane) emit(ConnectChannel{bulk_channel(lane), link.shard});
}

void Connections::on_heartbeat(ShardLink& link, const Header& header, const Heartbeat& heartbeat) {
  if (heartbeat.inner_scale) context().hear_inner_scale(link.shard, *heartbeat.inner_scale);
  if (heartbeat.stopped_early) counters().has_stopped_early = true;
  if (heartbeat.rule_state) link.rule_state = *heartbeat.rule_state;
  if (heartbeat.probe) {
    links_.send(link, Channel::kControl, {.type = MessageType::kHeartbeat, .transfer = header.transfer}, encode(Heartbeat{}));
  }
}

// The syncer hears of it with a new HELLO.
void Connections::on_grow(const Grow& grow) {
  model_.add_tensors(grow.tensors);
  for (auto& link : links_) {
    if (link.down() || link.state == ShardLink::State::kConnecting) continue;  // the HELLO to come says it
    greet_again(link);
  }
}

// The syncer must know of a change before the next step, which may open a round.
void Connections::on_optimizer(const OptimizerReported& optimizer) {
  const bool urgent = optimizer != counters().optimizer;
  counters().optimizer = optimizer;
  if (!urgent) return;
  for (auto& link : links_) {
    if (link.welcomed()) beat(link);
  }
}

void Connections::on_script(const ScriptReported& reported) {
  counters().script = reported.script;
  for (ShardLink& link : links_) link.script_told_in = 0;
  beat_now();
}

void Connections::on_batches(std::uint64_t digest) {
  counters().batches = digest;
  beat_now();
}

void Connections::stop_early() {
  counters().stops_early = true;
  beat_now();
}

void Connections::beat_now() {
  for (auto& link : links_) {
    if (link.welcomed() && !context().closing()) beat(link);
  }
}

void Connections::keep_up(ShardLink& link) {
  if (link.down()) {
    if (now() < link.retry_at) return;
    link.state = ShardLink::State::kConnecting;
    link.attempt_deadline = now() + settings().heartbeat_timeout_s * (1 + std::min(link.failures, 5u));  // a slow link needs longer
    emit(ConnectChannel{Channel::kControl, link.shard});
  } else if (!link.up() && now() >= link.attempt_deadline) {
    lose(link, "no answer to the handshake", false);
  } else if (link.up() && link.liveness.silent(now())) {
    lose(link, fmt::format("silent for {:.1f} s", settings().heartbeat_timeout_s), true);
  } else if (const auto dead = link.lane_watch.silent(now(), settings().heartbeat_timeout_s); link.up() && dead) {
    lose(link, fmt::format("bulk connection {} silent for {:.1f} s", *dead, LaneWatch::limit_s(settings().heartbeat_timeout_s)), true);
  } else if (link.welcomed() && link.liveness.must_speak(now())) {
    beat(link);
  }
}

bool Connections::give_up() {
  const auto gone = std::ranges::find_if(links_, [this](const ShardLink& link) {
    return !link.up() && options().give_up_after_s > 0.0 && now() >= link.away_since + options().give_up_after_s;
  });
  if (gone == links_.end()) return false;
  context().set_out();
  emit(GaveUp{
      fmt::format("no {} for {:.1f} s (give_up_after_s); start it, or raise the limit", links_.name_of(*gone), options().give_up_after_s)});
  leave();
  return true;
}

// Nobody is away.
void Connections::greet_again(ShardLink& link) {
  const bool told = std::exchange(link.told_away, true);
  lose(link, "the model or the run has grown", true);
  link.told_away = told;
}

// The connection is over; train on and come back. What was under way is forgotten, what was staged stays.
void Connections::lose(ShardLink& link, const std::string& why, bool at_once) {
  if (link.down() || context().out() || context().closed()) return;
  if (link.up()) link.away_since = now();
  link.trouble = why;
  drop(link);
  link.bulk.reset(0);
  for (FragmentId p = 0; p < fragments_.size(); ++p) {
    if (!links_.owns(link, p)) continue;
    LearnerFragment& fragment = fragments_[p];
    fragment.pull.reset();
    fragment.anchor_wanted = fragment.anchor_sending = false;
    // Images not adopted yet belong to a session that is over; the next one sends its own.
    if (!fragment.adopting) fragment.ready.reset();
    // Parts of uploads under way never complete; what has left completely may still be merged.
    fragment.ledger.forget_copies([](const SentImage& image) { return !image.gone; });
  }
  const Seconds back_off = back_off_s(link.failures, options().random());
  link.retry_at = at_once && link.failures == 0 ? now() : now() + back_off;
  ++link.failures;
  if (!link.told_away && !context().closing()) {
    link.told_away = true;
    const char* meanwhile = settings().mode == Mode::kLockstep ? "in lockstep training waits for it" : "training continues locally";
    bool lacks_weights = fragments_.size() == 0;
    for (const LearnerFragment& fragment : fragments_) lacks_weights = lacks_weights || fragment.adopted.epoch == 0;
    if (options().source >= Source::kLaunchedBare && lacks_weights && tokens() == 0) meanwhile = "training waits for the run's weights";
    log(LogLevel::kWarning, "syncer-away",
        fmt::format("no {} ({}); {}, and the learner keeps retrying", links_.name_of(link), why, meanwhile));
  }
}

void Connections::broken(ShardLink& link, MessageType type, const std::string& text) {
  log(LogLevel::kWarning, "protocol-violation", fmt::format("the {} sent a bad {}: {}", links_.name_of(link), message_name(type), text));
  lose(link, "protocol violation", false);
}

// Out for good, by one shard's word or because what the shards say cannot be.
void Connections::refuse(Reject reject) {
  context().set_out();
  leave();
  emit(Rejected{std::move(reject)});
}

void Connections::say_hello(ShardLink& link) {
  Hello hello;
  hello.codecs = fmt::format("{}", fmt::join(codec_names(), " "));
  hello.learner_id = options().learner_id;
  hello.run_id = options().run_id;
  hello.host = options().host;
  hello.pid = options().pid;
  hello.software = options().software;
  hello.highest_epoch = link.epoch;
  model_.say_layout(hello);
  hello.layout.fixed = fixed_of_run_.value_or(options().layout.fixed);  // A syncer without state gets back what the run held.
  model_.say_split_plan(hello);
  hello.settings = options().insisted_settings;
  hello.tokens = tokens();
  hello.steps = steps();
  hello.clock = clock();
  hello.downlink_credit = settings().transfer_window_bytes();
  hello.shards = options().shards;
  hello.own_weights = options().own_weights;
  hello.gives_state = options().gives_state;
  hello.source = options().source;
  hello.largest_step = counters().largest_step;
  hello.rule_state = link.rule_state;
  if (island()) {
    hello.ranks = options().island->ranks;
    hello.parts = options().island->parts;
    hello.part = options().island->part;
  }
  std::set<Incarnation> contributors;
  for (FragmentId p = 0; p < fragments_.size(); ++p) {
    const bool mine = links_.owns(link, p);
    hello.adopted.push_back(mine ? fragments_[p].adopted : Version{});
    hello.merged_to.push_back(mine ? fragments_[p].ledger.merged_to() : 0);
    hello.digests.push_back(mine ? fragments_[p].lasting_digest() : 0);
    link.epoch = std::max(link.epoch, hello.adopted.back().epoch);
    if (!mine) continue;
    for (const auto& [incarnation, to] : fragments_[p].merged_table) contributors.insert(incarnation);
  }
  hello.contributors.assign(contributors.begin(), contributors.end());
  name_kept_weights(hello, options().kept);
  if (std::ranges::count(hello.digests, Digest{0}) == std::ssize(hello.digests)) hello.digests.clear();
  link.bulk.reset(settings().transfer_window_bytes());
  link.session = 0;
  links_.send(link, Channel::kControl, {.type = MessageType::kHello}, encode(hello));
}

// What this WELCOME says otherwise than those before it. A shard that comes back may have new settings as long as no
// other one is here with the old ones.
std::string Connections::welcome_difference(const ShardLink& link, const Welcome& welcome, const Settings& theirs) const {
  const Layout own = model_.own_part_of(welcome);
  if (const auto difference = first_difference(own, welcome.layout); !difference.empty()) {
    return links_.size() == 1 ? difference : fmt::format("shard {}: {}", link.shard, difference);
  }
  const auto names = [&](const ShardLink& other) { return fmt::format("syncer shards {} and {}", other.shard, link.shard); };
  constexpr const char* kDo = "give all shards of a run the same settings and start this learner again";
  if (model_.plan()) {
    // Where models grow, one side may know more of the plan than the other.
    const std::uint32_t both = std::min(model_.plan()->size(), welcome.plan.size());
    const auto known = [&](const Plan& all) { return model_.has_grown() ? first_of(all, both) : all; };
    if (const auto difference = first_difference(known(*model_.plan()), model_.layout(), known(welcome.plan), welcome.layout);
        !difference.empty()) {
      if (link.session_epoch > 0) {
        const bool other_rows = model_.plan()->size() == welcome.plan.size() && (model_.plan()->has_rows() || welcome.plan.has_rows());
        const char* cause = other_rows ? "fragmenter changed, or a new learner joined it first and large tensors were split anew"
                                       : "num_fragments or fragmenter changed";
        return fmt::format("the {} came back with another plan ({}): {}; start this learner again", links_.name_of(link), cause,
                           difference);
      }
      const auto other = std::ranges::find_if(links_, [](const ShardLink& known) { return known.session_epoch > 0; });
      return fmt::format("{} have different plans (num_fragments, fragmenter or number of shards): {}; {}", names(*other), difference, kDo);
    }
  }
  for (const auto& other : links_) {
    if (other.session == 0) continue;
    for (const auto& [name, value] : theirs.to_map()) {
      // A command of `diloco ctl` reaches the shards one by one.
      if (other.card.ordered.contains(name) || welcome.card.ordered.contains(name) || other.settings.at(name) == value) continue;
      return fmt::format("{} have different settings: {} = {} and {}; {}", names(other), name, other.settings.at(name), value, kDo);
    }
  }
  return {};
}

void Connections::say_versions(const ShardLink& link, const Welcome& welcome) {
  struct Found {
    std::uint32_t count = 0;
    std::string first;
    void add(FragmentId p, const Version& here, const Version& there) {
      if (count++ == 0) {
        first = there.none() ? fmt::format("fragment {}: {} here", p, to_string(here))
                             : fmt::format("fragment {}: {} here, {} there", p, to_string(here), to_string(there));
      }
    }
  } missing, rolled_back, gone_on;
  for (FragmentId p = 0; p < fragments_.size(); ++p) {
    if (!links_.serves(link, p)) continue;
    const Version here = fragments_[p].adopted, there = welcome.versions[p];
    if (here.none() || here == there) continue;
    // The same n in a later epoch: these very weights, which a syncer without state has had back from somebody.
    if (there.none())
      missing.add(p, here, there);
    else if (there.n < here.n)
      rolled_back.add(p, here, there);
    else if (there.n > here.n)
      gone_on.add(p, here, there);
  }
  if (missing.count > 0) {
    log(LogLevel::kInfo, fmt::format("the {} has no weights of {} ({}): the newest that it has stored or any "
                                     "learner holds will be taken",
                                     links_.name_of(link), count_text(missing.count, "fragment"), missing.first));
  }
  if (rolled_back.count > 0) {
    log(LogLevel::kWarning, "progress-lost",
        fmt::format("the {} has older weights of {} than this learner ({}): it was rolled "
                    "back. Its weights are taken; what was merged between is lost, and work done here "
                    "counts from them on",
                    links_.name_of(link), count_text(rolled_back.count, "fragment"), rolled_back.first));
  }
  if (gone_on.count > 0) {
    log(LogLevel::kInfo, fmt::format("the {} has newer weights of {} ({}): they are adopted as they arrive", links_.name_of(link),
                                     count_text(gone_on.count, "fragment"), gone_on.first));
  }
}

Heartbeat Connections::heartbeat_for(const ShardLink& link) const {
  Heartbeat beat;
  beat.lr = counters().lr;
  beat.orthogonal = counters().optimizer.orthogonal;
  beat.stride = counters().optimizer.stride;
  beat.peak_stride = counters().optimizer.peak_stride;
  beat.momentum = counters().optimizer.momentum;
  beat.scalable = counters().optimizer.scalable;
  beat.rate_scale = counters().optimizer.rate_scale;
  beat.loss = counters().loss;
  beat.batches = counters().batches;
  if (link.script_told_in != link.session) beat.script = counters().script;
  if (link.shard == 0 && link.told_spent != counters().spent) beat.spent = counters().spent;
  beat.siblings = siblings_of(links_);
  beat.discarded = link.discarded;
  beat.stopped_early = counters().stops_early;
  return beat;
}

// Whether the reports of steps can stand for this heartbeat, so that many shards do not fill a slow link with heartbeats. Only shard 0
// follows the loss, and the others need the learning rate only roughly.
bool Connections::steps_suffice(const ShardLink& link, Heartbeat next) const {
  constexpr double kMostIntervals = 8.0, kSameRate = 0.05;
  const Seconds interval = settings().heartbeat_interval_s;
  if (link.shard == 0 || !link.up() || now() >= link.beat_at + (kMostIntervals * interval)) return false;
  if (now() >= link.step_at + (settings().heartbeat_timeout_s / 2.0) - interval) return false;
  if (std::abs(next.lr - link.last_beat.lr) <= kSameRate * next.lr) next.lr = link.last_beat.lr;
  next.loss = link.last_beat.loss;
  return next == link.last_beat;
}

void Connections::beat(ShardLink& link) {
  link.liveness.said(now());
  if (Heartbeat next = heartbeat_for(link); !steps_suffice(link, next)) {
    links_.send(link, Channel::kControl, {.type = MessageType::kHeartbeat}, encode(next));
    if (!next.script.empty()) link.script_told_in = link.session;
    link.told_spent = counters().spent;
    link.last_beat = std::move(next);
    link.beat_at = now();
  }
  if (!link.up() || !link.lane_watch.take_turn(now(), settings().heartbeat_interval_s, settings().heartbeat_timeout_s)) return;
  for (std::uint16_t lane = 0; lane < link.lanes; ++lane) links_.send(link, bulk_channel(lane), {.type = MessageType::kHeartbeat});
}

void Connections::drop(ShardLink& link) {
  link.state = ShardLink::State::kDown;
  link.session = 0;
  emit(DropChannel{Channel::kControl, link.shard});
  for (std::uint16_t lane = 0; lane < link.lanes; ++lane) emit(DropChannel{bulk_channel(lane), link.shard});
}

void Connections::leave() {
  for (auto& link : links_) {
    if (!link.down()) drop(link);
  }
}

}  // namespace diloco::learner_core
