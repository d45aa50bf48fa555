#include "diloco/core/part_core.h"

#include <algorithm>
#include <deque>
#include <stdexcept>

#include <fmt/format.h>

#include "diloco/core/held.h"
#include "diloco/core/part_link.h"

namespace diloco {
namespace {

constexpr std::size_t kStagedKept = 2;  // the newest copies, beside those the leader says may still be merged

bool is_of(const Plan* plan, FragmentId p, std::uint32_t shard) { return plan && p < plan->size() && plan->fragments[p].shard == shard; }

}  // namespace

// A copy of anchor - local, as the leader has one of the same step.
struct PartCopy {
  std::uint64_t step = 0;     // steps made when it was staged
  std::uint64_t c_steps = 0;  // of them not merged before
  Version base;
  StagedImagePtr image;
};

struct PartFragment : HeldVersions {
  std::uint64_t from_steps = 0;
  std::deque<PartCopy> copies;  // oldest first
  std::optional<PartCopy> staging;
  std::vector<StagedImagePtr> pool;
  std::optional<Pull> pull;  // of a copy that is not made yet

  auto find_copy(std::uint64_t step, const Version& base) {
    return std::find_if(copies.begin(), copies.end(), [&](const PartCopy& copy) { return copy.step == step && copy.base == base; });
  }
  StagedImagePtr idle_image(std::uint64_t bytes) {
    const auto again = std::find_if(pool.begin(), pool.end(), idle);
    return again != pool.end() ? *again : pool.emplace_back(make_staged_image(bytes));
  }
  void keep(PartCopy copy) {
    if (const auto same = find_copy(copy.step, copy.base); same != copies.end()) copies.erase(same);
    copies.push_back(std::move(copy));
  }
};

class PartCore::Impl {
 public:
  explicit Impl(PartOptions given) : options(std::move(given)), model(options.layout) {
    check_layout(options.layout);
    for (std::uint32_t shard = 0; shard < options.shards; ++shard) links.emplace_back(shard, options, settings, actions);
  }

  std::vector<LearnerAction> handle(const PartEvent& event, TimePoint time) {
    now = time;
    std::visit([this](const auto& e) { on(e); }, event);
    on_time();
    return std::exchange(actions, {});
  }

  TimePoint next_deadline() const {
    TimePoint at = 1e300;
    if (closed || options.replica) return at;
    if (closing) return *closing;
    for (const PartLink& link : links) at = std::min(at, link.next_deadline());
    return at;
  }

  IslandReport report() {
    IslandReport out;
    for (auto& fragment : fragments) {
      fragment.make_newest_pending();
      out.ready.push_back(fragment.anchor_sending || fragment.anchor_wanted ? Version{} : fragment.pending_version());
      if (options.replica) out.arrived.emplace_back(std::nullopt);
      else out.arrived.emplace_back(fragment.pending_version());
    }
    return out;
  }

  bool connected() const { return options.replica || std::ranges::all_of(links, &PartLink::up); }
  const HeldModel& held_model() const { return model; }
  const std::vector<PartFragment>& held_fragments() const { return fragments; }
  const Settings& run_settings() const { return settings; }
  std::uint64_t steps() const { return made; }

 private:
  // ---- the connections ----

  PartLink& link_of(FragmentId p) { return links[model.plan()->fragments[p].shard]; }

  void on(const ChannelUp& up) {
    if (!links.at(up.shard).on_channel_up(now)) return;
    for (FragmentId p = 0; p < fragments.size(); ++p) {
      if (!is_of(model.plan(), p, up.shard)) continue;
      fragments[p].pull.reset();
      fragments[p].anchor_wanted = fragments[p].anchor_sending = false;
    }
  }
  void on(const ChannelBytes& bytes) { links.at(bytes.shard).heard(bytes.channel, now); }
  void on(const ChannelDown& down) { links.at(down.shard).lose(down.why, now, closing.has_value()); }

  void on_time() {
    if (closing) {
      // The syncer closes the connection when the leader has said goodbye; leaving before that would end the session for
      // what the other ranks still send.
      if (closed || (std::ranges::any_of(links, &PartLink::up) && now < *closing)) return;
      closed = true;
      actions.push_back(Closed{});
      return;
    }
    if (options.replica) return;
    for (PartLink& link : links) link.keep_up(now);
  }

  void on(const ChannelFrame& frame) {
    PartLink& link = links.at(frame.shard);
    const Header& header = frame.header;
    if (closing && (header.type == MessageType::kGoodbye || header.type == MessageType::kRehello)) return link.lose({}, now, true);
    if (!link.accept(frame, now)) return;
    std::string why;
    const auto bad = [&](const std::string& text) {
      link.lose(fmt::format("the syncer sent a bad {}: {}", message_name(header.type), text), now);
    };
    switch (header.type) {
      case MessageType::kHeartbeat: break;
      case MessageType::kObjectRequest:
        if (frame.shard != 0) return bad("only shard 0 may ask for objects");
        actions.push_back(ObjectAsked{header, frame.payload});
        break;
      case MessageType::kCredit:
        link.bulk().grant(header.offset);
        pump(link);
        break;
      case MessageType::kPull:
        if (const auto pull = decode_pull(frame.payload, &why); !pull) bad(why);
        else if (!is_of(model.plan(), pull->fragment, frame.shard)) bad("no such fragment");
        else on_pull(link, header, *pull);
        break;
      case MessageType::kBegin:
        if (const auto begin = decode_begin(frame.payload, &why); !begin) bad(why);
        else if (!is_of(model.plan(), begin->fragment, frame.shard) || !is_version(begin->kind, settings)) bad("not weights of the plan");
        else on_begin(link, header, *begin);
        break;
      case MessageType::kChunk:
        on_transfer(link, link.bulk().chunk(header, frame.payload));
        break;
      default: bad("not a message for a part");
    }
  }

  // ---- uploads ----

  void on_pull(PartLink& link, const Header& header, const Pull& pull) {
    link.bulk().grant(header.offset);
    PartFragment& fragment = fragments[pull.fragment];
    if (pull.kind == PayloadKind::kAnchor) {
      fragment.anchor_wanted = true;
      fragment.pull = pull;
      // What has been reported complete is adopted by the plan under way, if at all; then it is known which anchor this is.
      if (!fragment.pending && !fragment.adopting) send_anchor(pull.fragment);
      return pump(link);
    }
    fragment.pull = pull;
    answer(pull.fragment);
  }

  void answer(FragmentId p) {
    PartFragment& fragment = fragments[p];
    if (!fragment.pull || fragment.anchor_wanted || !link_of(p).up()) return;
    const auto copy = fragment.find_copy(fragment.pull->step, fragment.pull->base);
    if (copy == fragment.copies.end()) {
      // The leader was there first; in lockstep, or when finishing, this rank may still stage at the same step.
      // It never stages from a version that it has left behind.
      if ((fragment.pull->step >= made && fragment.pull->base >= fragment.adopted) || fragment.staging) return;
      fragment.pull.reset();
      return link_of(p).send({.type = MessageType::kMiss, .fragment = p});
    }
    Begin begin = contribution_for(*fragment.pull, copy->base, copy->c_steps);
    begin.step = copy->step;
    begin.clock = fragment.pull->clock;
    fragment.pull.reset();
    link_of(p).bulk().queue_contribution(begin, *copy->image);
    pump(link_of(p));
  }

  void send_anchor(FragmentId p) {
    PartFragment& fragment = fragments[p];
    fragment.anchor_wanted = false;
    const Pull pull = *std::exchange(fragment.pull, std::nullopt);
    if (pull.base != fragment.adopted) return link_of(p).send({.type = MessageType::kMiss, .fragment = p});
    fragment.anchor_sending = true;
    link_of(p).bulk().queue_anchor(p, fragment.adopted, pull.clock, model.payload(p, PayloadKind::kAnchor).bytes, options.read_anchor);
  }

  void pump(PartLink& link) {
    for (const auto& [tag, end] : link.pump()) {
      if (tag & kAnchorTag) fragments[static_cast<FragmentId>(tag)].anchor_sending = false;
    }
  }

  // ---- images ----

  void on_begin(PartLink& link, const Header& header, const Begin& begin) {
    if (auto followed = link.bulk().follow(header)) return on_transfer(link, *std::move(followed));
    const bool news = fragments[begin.fragment].is_news(begin.base);
    on_transfer(link, link.bulk().begin(header, begin, model.payload(begin.fragment, begin.kind).bytes, news, model.images()));
  }

  void on_transfer(PartLink& link, Reassembly::Outcome outcome) {
    if (!outcome.error.empty()) return link.lose("the syncer broke the protocol: " + outcome.error, now);
    if (const auto credit = link.bulk().credit(outcome.complete.has_value())) {
      link.send({.type = MessageType::kCredit, .offset = credit->granted, .total = credit->received});
    }
    if (!outcome.complete || !outcome.bytes) return;
    // The leader has checked that a change is one to what all ranks hold.
    const Begin& begin = *outcome.complete;
    fragments[begin.fragment].ready = ReadyImage{begin.base, std::move(outcome.bytes), begin.kind};
  }

  void on(const ReplicaImage& image) {
    PartFragment& fragment = fragments.at(image.fragment);
    if (image.version <= fragment.adopted) return;
    fragment.ready = ReadyImage{image.version, image.bytes, image.kind};
  }

  // ---- boundaries ----

  void on(const PartWelcome& event) {
    std::string why;
    const auto bytes = std::as_bytes(std::span(event.body));
    const auto welcome = decode_welcome(bytes, &why);
    if (!welcome) throw std::logic_error("the leader's WELCOME cannot be read: " + why);
    settings = Settings::from_map(welcome->settings);
    if (model.plan()) return;
    model.take(*welcome, settings, options.layout, options.held);
    fragments.resize(model.plan()->size());
  }

  void on(const PartPlanned& event) {
    if (event.step) ++made;
    planned = event.plan;
    const IslandOrders& orders = planned->orders;
    cut_at(orders.colour);
    for (std::uint32_t shard = 0; shard < links.size(); ++shard) links[shard].follow(orders.sessions[shard], orders.incarnation, now);
    for (FragmentId p = 0; p < orders.fragments.size(); ++p) {
      PartFragment& fragment = fragments[p];
      const FragmentOrder& order = orders.fragments[p];
      for (std::size_t i = 0; i + kStagedKept < fragment.copies.size();) {
        const std::uint64_t step = fragment.copies[i].step;
        if (std::find(order.kept.begin(), order.kept.end(), step) == order.kept.end()) {
          fragment.copies.erase(fragment.copies.begin() + static_cast<std::ptrdiff_t>(i));
        } else {
          ++i;
        }
      }
      if (!order.stage) continue;
      const StagedImagePtr image = fragment.idle_image(model.payload(p, PayloadKind::kContribution).bytes);
      image->coarseness = order.coarseness;
      fragment.staging = PartCopy{made, made - fragment.from_steps, fragment.adopted, image};
      actions.push_back(Stage{p, fragment.staging->image, nullptr, nullptr, rounding_seed(settings, orders.incarnation, p, made)});
    }
  }

  // At the same step as the leader, which knows which of the copies were sent.
  void cut_at(std::uint32_t wanted) {
    if (wanted <= colour) return;
    colour = wanted;
    if (made == 0) return;
    Cut cut{colour, 0, {}};
    for (const PartFragment& fragment : fragments) {
      Cut::Work& work = cut.fragments.emplace_back(Cut::Work{fragment.adopted, 0, {}});
      for (const PartCopy& copy : fragment.copies) {
        if (copy.step > fragment.from_steps) work.sent.push_back({copy.step, 0, copy.image->bytes});
      }
    }
    actions.push_back(std::move(cut));
  }

  void on(const CopiesDone&) {
    for (FragmentId p = 0; p < fragments.size(); ++p) {
      PartFragment& fragment = fragments[p];
      if (fragment.staging) fragment.keep(*std::exchange(fragment.staging, std::nullopt));
      answer(p);
    }
  }

  void on(const StagesDone& done) {
    if (!done.late) on(CopiesDone{});
    const auto plan_now = std::exchange(planned, nullptr);
    for (FragmentId p = 0; plan_now && p < std::min(fragments.size(), plan_now->orders.fragments.size()); ++p) {
      if (plan_now->go(p)) adopt(p, plan_now->orders.fragments[p]);
    }
  }

  void adopt(FragmentId p, const FragmentOrder& order) {
    PartFragment& fragment = fragments[p];
    AdoptFragment action;
    action.fragment = p;
    action.version = order.adopt;
    action.formula = order.formula;
    action.blend_alpha = static_cast<float>(settings.blend_alpha);
    action.reset_inner_state = order.reset_inner_state;
    if (!order.back) {
      if (!fragment.pending || fragment.pending->version != order.adopt) {
        throw std::logic_error(fmt::format("part {}: the plan adopts version {} of fragment {}, which is not here",
                                           options.part, to_string(order.adopt), p));
      }
      action.take(fragment.pending->kind, fragment.pending->bytes);
    }
    if (order.sent_step != 0) {
      const auto copy = fragment.find_copy(order.sent_step, order.sent_base);
      if (copy == fragment.copies.end()) {
        throw std::logic_error(fmt::format("part {}: version {} of fragment {} contains the copy of step {}, which is no "
                                           "longer here", options.part, to_string(order.adopt), p, order.sent_step));
      }
      if (order.formula == AdoptFormula::kRebase) action.sent = copy->image->bytes;
    }
    if (order.prepare) return actions.push_back(PrepareAdoption{std::move(action)});
    if (!order.back) {
      fragment.pending.reset();
      fragment.adopted = order.adopt;
    }
    if (order.sent_step != 0) {
      fragment.from_steps = order.sent_step;
      // No later version can contain the merged copy anew, or an earlier one. Their memory serves the next copy.
      std::erase_if(fragment.copies, [&](const PartCopy& copy) {
        return copy.step < order.sent_step || (copy.step == order.sent_step && copy.base == order.sent_base);
      });
    }
    if (order.dropped) fragment.from_steps = made;
    fragment.adopting = true;
    actions.push_back(std::move(action));
  }

  void on(const AdoptsDone&) {
    for (FragmentId p = 0; p < fragments.size(); ++p) {
      PartFragment& fragment = fragments[p];
      fragment.adopting = false;
      if (fragment.anchor_wanted && link_of(p).up()) send_anchor(p);
    }
    for (PartLink& link : links) pump(link);
  }

  void on(const Tick&) {}
  void on(const CloseEvent& event) {
    if (!closing) closing = now + event.flush_s;
  }

  PartOptions options;
  TimePoint now = 0.0;
  std::vector<LearnerAction> actions;

  std::deque<PartLink> links;  // by shard

  HeldModel model;
  Settings settings;
  std::vector<PartFragment> fragments;
  std::shared_ptr<const IslandPlan> planned;
  std::uint32_t colour = 0;  // of the last snapshot recorded
  std::uint64_t made = 0;  // steps
  std::optional<TimePoint> closing;
  bool closed = false;
};

PartCore::PartCore(PartOptions options) : impl_(std::make_unique<Impl>(std::move(options))) {}
PartCore::~PartCore() = default;
std::vector<LearnerAction> PartCore::handle(const PartEvent& event, TimePoint now) { return impl_->handle(event, now); }
TimePoint PartCore::next_deadline() const { return impl_->next_deadline(); }
bool PartCore::connected() const { return impl_->connected(); }
const Plan* PartCore::plan() const { return impl_->held_model().plan(); }
const Layout& PartCore::layout() const { return impl_->held_model().layout(); }
const Settings& PartCore::settings() const { return impl_->run_settings(); }
const PayloadLayout& PartCore::payload(FragmentId p, PayloadKind kind) const { return impl_->held_model().payload(p, kind); }
IslandReport PartCore::report() { return impl_->report(); }
ConstBufferPtr PartCore::arrived(FragmentId p, const Version& version) const {
  return impl_->held_fragments().at(p).pending_bytes(version);
}
std::uint64_t PartCore::staged_bytes() const {
  std::uint64_t bytes = 0;
  for (const auto& fragment : impl_->held_fragments()) {
    for (const auto& image : fragment.pool) bytes += image->bytes->size();
  }
  return bytes;
}
std::uint64_t PartCore::steps() const { return impl_->steps(); }

}  // namespace diloco
