#include "diloco/forecast/shard_node.h"

#include <algorithm>
#include <limits>
#include <memory>
#include <nlohmann/json.hpp>
#include <random>
#include <utility>

namespace diloco::forecast {

ShardNode::ShardNode(Agenda& agenda, StandIn& model, Peers& peers, const RunSetup& setup, std::uint32_t index, std::uint32_t shards)
    : agenda_(agenda), model_(model), peers_(peers), setup_(setup), index_(index), shards_(shards), tick_(agenda, [this] {
        feed(Tick{});
      }) {}

void ShardNode::start_at(std::size_t site) {
  site_ = site;
  SyncerCoreOptions options;
  options.settings = model_.settings();
  options.shard = index_;
  options.shards = shards_;
  const std::uint64_t memory = options.settings.payload_memory_bytes;
  options.payload_memory_bytes = memory > 0 ? memory : std::numeric_limits<std::uint32_t>::max();
  options.keeps_state = options.launched = true;
  options.timeline = kTimeline;
  options.random = std::mt19937_64(++incarnation_ * shards_ + index_);
  if (!stored_.fragments.empty()) options.saved = std::make_shared<SavedRun>(stored_);
  core_.emplace(std::move(options));
  feed(Tick{});
}

void ShardNode::stop() {
  stored_.data = core_->data_records();
  core_.reset();
  ++incarnation_;
}

void ShardNode::feed(const SyncerEvent& event) {
  if (!core_) return;
  for (SyncerAction& action : core_->handle(event, agenda_.now())) carry_out(action);
  tick_.set(core_->next_deadline());
}

double ShardNode::run_steps() const { return nlohmann::json::parse(core_->status_json(agenda_.now())).at("run_tokens"); }

double ShardNode::stored_bytes() const {
  double bytes = 0.0;
  for (const auto& fragment : stored_.fragments) bytes += fragment ? model_.stored_bytes(*fragment->state) : 0.0;
  return bytes;
}

void ShardNode::carry_out(SyncerAction& action) {
  if (auto* frame = std::get_if<SendTo>(&action)) {
    peers_.send(*frame);
  } else if (const auto* cut = std::get_if<CutPeer>(&action)) {
    peers_.cut(cut->peer);
  } else if (const auto* screen = std::get_if<RunScreen>(&action)) {
    answer_at(agenda_.now(), ScreenDone{screen->job, screen->screen->finish(screen->payload->data())});
  } else if (const auto* first = std::get_if<RunInit>(&action)) {
    InitDone done{first->job, run_init(first->init)};
    add_checksums(&done.result.image, serially);
    answer_at(agenda_.now(), std::move(done));
  } else if (const auto* work = std::get_if<RunMerge>(&action)) {
    merge(*work);
  } else if (const auto* version = std::get_if<Persist>(&action)) {
    store(*version);
  }
}

void ShardNode::answer_at(TimePoint time, SyncerEvent answer) {
  agenda_.at(time, [this, incarnation = incarnation_, answer = std::move(answer)] {
    if (incarnation != incarnation_) return;
    feed(answer);
    if (std::holds_alternative<MergeDone>(answer)) peers_.has_merged();
  });
}

// The weights stay what they were, so a shard that restarts has the image that the learners hold.
void ShardNode::merge(const RunMerge& work) {
  const MergeJob& job = work.merge;
  most_held_ = std::max(most_held_, core_->payload_bytes_held());
  auto next = std::make_shared<FragmentState>(*job.previous);
  next->version = job.next_version;
  ++next->outer_steps;
  MergeResult result;
  result.ok = true;
  result.next = result.to_store = next;
  result.previous = job.previous->version;
  result.image = {job.shadow ? job.shadow : Buffer::make(job.out.bytes), job.chunk_bytes, {}};
  add_checksums(&result.image, serially);
  if (job.shadow) result.change = model_.payload(work.fragment, PayloadKind::kChange, job.change, job.coarseness);
  if (job.half) result.half = model_.payload(work.fragment, PayloadKind::kHalfImage, *job.half);
  const Seconds takes_s = setup_.sites[site_].merge_s * setup_.fragments[work.fragment].merge_share;
  merging_s_ += takes_s;
  idle_at_ = std::max(idle_at_, agenda_.now()) + takes_s;
  answer_at(idle_at_, MergeDone{work.job, std::move(result)});
}

void ShardNode::store(const Persist& version) {
  if (stored_.fragments.empty()) stored_.model = *version.model;
  stored_.epoch = std::max(stored_.epoch, version.state->version.epoch);
  stored_.fragments.resize(stored_.model.plan.size());
  stored_.fragments[version.fragment] = version;
  answer_at(agenda_.now(), Persisted{version.fragment, version.state->version});
}

}  // namespace diloco::forecast
