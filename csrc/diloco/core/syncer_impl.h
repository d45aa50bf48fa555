// The syncer core's state, private to core/syncer_*.cpp. Each source holds one step of a round:
//   syncer_core.cpp       dispatch, deadlines, time-driven duties
//   syncer_sessions.cpp   HELLO, WELCOME, REJECT, liveness, duplicate ids
//   syncer_init.cpp       where the first weights come from: a learner's anchor
//   syncer_holders.cpp    whose anchor, whether it is intact, and whether this syncer is stale
//   syncer_growth.cpp     tensors that learners add to the model while they train
//   syncer_island.cpp     lanes of a session, the parts of an island
//   syncer_uplink.cpp     PULL, transfers from learners, screening, the mailbox
//   syncer_memory.cpp     room for contributions
//   syncer_rounds.cpp     due clocks, opening, quorum and grace, merge
//   syncer_pacing.cpp     grace = auto: rounds at the pace of the links
//   syncer_publish.cpp    persist, publish, transfers to learners
//   syncer_catch_up.cpp   learners that lack the whole model, a few at a time
//   syncer_lives.cpp      lives of learners: what is kept of one that is over, and what comes back of it
//   syncer_finish.cpp     learners that leave in order
//   syncer_end.cpp        the token budget, the last rounds, and learners that wait for their work to come back
//   syncer_ctl.cpp        orders of an operator
//   syncer_relay.cpp      state of learners on its way to one that returns, or into a snapshot
//   syncer_snapshot.cpp   the coloured cut
//   syncer_status.cpp     what `diloco status` shows
//   syncer_probe.cpp      what `diloco doctor` measures
#pragma once

#include <algorithm>
#include <array>
#include <cmath>
#include <deque>
#include <map>
#include <numeric>
#include <set>
#include <unordered_map>

#include "diloco/core/liveness.h"
#include "diloco/core/outbox.h"
#include "diloco/core/parcel_desk.h"
#include "diloco/core/probe_turns.h"
#include "diloco/core/reassembly.h"
#include "diloco/core/reminder.h"
#include "diloco/core/run_progress.h"
#include "diloco/core/syncer_core.h"
#include "diloco/core/token_bucket.h"
#include "diloco/core/usual_norm.h"
#include "diloco/fragment/part.h"
#include "diloco/merge/merge_job.h"
#include "diloco/quorum/ema.h"
#include "diloco/quorum/pacing.h"
#include "diloco/quorum/quorum.h"

namespace diloco {

constexpr TimePoint kNever = 1e300;

struct Contribution {
  std::string learner;
  Incarnation incarnation = 0;
  Begin begin;
  ConstBufferPtr payload;
  std::vector<double> norms;
  TimePoint asked = 0.0, arrived = 0.0;  // the PULL it answers was sent; its last byte was here
  Version asked_from;     // what the learner had adopted when it was asked
  double discount = 1.0;  // on its weight, in the round that merges it
  bool given_up = false;  // its learner has said MISS: no newer copy of its work contains this one
  std::uint64_t bytes() const { return payload ? payload->size() : 0; }
  double norm() const { return std::sqrt(std::inner_product(norms.begin(), norms.end(), norms.begin(), 0.0)); }
};

// What one life (incarnation) of a learner leaves behind, beside merged_to: all that decides how it is treated if it
// comes back after all, and its part of the ledger. Kept for every life, so it is small.
struct Life {
  std::string learner;
  std::vector<Version> merged_in;        // per fragment: version its last contribution went into
  std::uint64_t tokens = 0, steps = 0;
  Clock clock = 0;
  std::uint32_t fragments = 0;           // the plan's first ones, that its model has
  std::uint64_t merged_tokens = 0;       // summed over fragments
  std::map<std::string, std::uint64_t> discarded;  // as reported
  std::uint32_t bad_payloads = 0;
  bool in_table = false;                 // merged_to came with a merged table: never forgotten
  bool tombstoned = false;
  Clock bad_until = 0;                   // learner's clock when the last bad one was refused
  std::string tombstone;                 // why
  bool left_a_trace() const { return merged_tokens > 0 || in_table || tombstoned || bad_payloads > 0; }
};

// A learner's newest life, and earlier ones as long as something of theirs is held.
struct Account : Life {
  Incarnation incarnation = 0;
  std::string host;
  std::uint64_t pid = 0;
  std::vector<std::uint64_t> merged_to;  // per fragment: nothing before it is merged again
  std::vector<std::optional<Contribution>> mailbox;  // per fragment: complete and screened
  std::vector<Clock> due;                // per fragment, trigger = arrival: its clock at the next pull
  TimePoint last_contact = 0.0;
  std::vector<Version> adopted;          // last known
  unsigned unheard = 0;                  // sessions that ended for silence without a word after the WELCOME
  bool finished = false;                 // has said FINISH: no more steps come
};

// Parts of one upload of an island, put together as they arrive.
struct Gathering {
  Begin begin;               // of part 0
  BufferPtr whole;           // payload of the unsharded fragment; null if nobody wants it
  std::uint32_t left = 0;    // parts not complete
  std::vector<bool> begun;   // by part
  bool given_up = false;     // a part did not come or did not agree; the others' bytes are dropped
};

// What one part of a session sends and is sent. A learner of one process has one part, over `lanes` bulk connections; an
// island one for each part of the model, each over a connection of its own.
struct BulkLane {
  std::vector<PeerId> peers = std::vector<PeerId>(1);  // by lane; 0 until LANE
  PeerId first() const { return peers.front(); }
  bool bound() const { return std::find(peers.begin(), peers.end(), PeerId{0}) == peers.end(); }
  Reassembly uplink;
  ReceiverCredit uplink_credit;
  Outbox downlink;
  std::uint64_t acknowledged = 0;  // bytes of the downlink
  Liveness liveness;         // of parts after the first; that of the first is the control connection's
  Part part;                 // what the rank holds, by tensor of the run's layout; empty: everything
  std::vector<bool> owned;   // by tensor: taken from this part
  std::shared_ptr<Gathering> filling;  // what the transfer under way is a part of; null: nobody wants it
};

// One connection's life of a learner: control and bulk channels.
struct Session {
  SessionId id = 0;
  PeerId control = 0;
  std::uint64_t lane_token = 0;
  std::vector<BulkLane> lanes;             // by part
  std::uint32_t ranks = 1;                 // processes of the learner
  std::vector<std::uint32_t> tensors;      // by tensor of HELLO's layout: its index in the run's
  bool whole = false;                      // every lane is there: the learner can contribute and be sent to
  std::vector<TensorSpec> beyond;          // what it has added next, and the run does not have; by name
  bool beyond_adopted = false;             // it has a version of that: an earlier life of the syncer had it
  std::map<std::pair<FragmentId, PayloadKind>, std::shared_ptr<Gathering>> gathering;
  // Newest version sent of each fragment. Where a change may follow, and of an island, the next one is sent when this one has
  // been adopted: it may then be a change to it, and all ranks adopt the same.
  std::vector<Version> sent;
  std::set<FragmentId> held_back;          // a newer one waits for that
  bool waits_for_turn = false;             // in CatchUp::waiting: it is sent no weights yet
  Account* account = nullptr;
  Liveness liveness;

  // Pace.
  Clock clock = 0;
  std::uint64_t steps = 0, tokens = 0;
  TimePoint last_step = 0.0;
  Ema step_s{0.3}, tokens_per_s{0.2};
  LinkMeter link;
  double lr = 0.0;           // 0 = not known
  unsigned lr_apart = 0;     // heartbeats in a row with a learning rate far from everybody else's

  // Per fragment of the plan, whether its model has it or not.
  std::vector<Version> adopted;
  std::vector<Digest> digests;                       // as in its HELLO
  std::set<FragmentId> damaged;                      // its anchor is not what it was sent
  std::vector<Version> welcomed_at;                  // as in its WELCOME
  std::vector<std::optional<std::uint64_t>> pulled;  // round of the outstanding PULL (trigger = arrival: 0)
  std::vector<Version> pulled_from;                  // version the answer to it may be a change against
  std::vector<TimePoint> pulled_at;
  std::vector<TimePoint> adopts_by;                  // the next round does not wait longer for it to adopt the newest version
  std::vector<std::shared_ptr<ArrivalScreen>> screens;  // of what is arriving, by fragment
  std::vector<unsigned> missed;                      // rounds in a row that closed without the answer
  std::set<FragmentId> armed;
  bool can_finish = false, gives_state = false;      // as in HELLO
  std::optional<std::set<FragmentId>> rest;          // it has said FINISH: fragments of which it still owes work
  bool let_go = false;                               // FINISH_ACK is out
  struct Stay {
    TimePoint since = 0.0;
    Seconds limit_s = 0.0;
  };
  std::optional<Stay> stay;                          // it waits for its work to come back, and has not been answered yet
  std::uint64_t told_tokens = 0;                     // of the other learners, in the last heartbeat

  std::uint64_t reserved = 0;  // payload memory of outstanding pulls and the transfers under way
  std::map<FragmentId, std::uint64_t> delivered_at_byte;  // first lane: downlink byte at which the fragment's last image ends

  bool island() const { return ranks > 1; }
  bool has_state_to_give() const { return control != 0 && gives_state && steps > 0 && !account->finished; }
  std::uint32_t fragments() const { return account->fragments; }
  bool has(FragmentId fragment) const { return fragment < fragments(); }
  std::size_t lanes_bound() const {
    return static_cast<std::size_t>(
        std::count_if(lanes.begin(), lanes.end(), [](const BulkLane& lane) { return lane.bound(); }));
  }
  ReceiverCredit& uplink_credit() { return lanes.front().uplink_credit; }
};

struct PendingHello {  // a newcomer with the id of a live learner, while the old session is probed
  PeerId peer = 0;
  Header header;
  Hello hello;
  SessionId probed = 0;
  TimePoint deadline = 0.0;
};

enum class RoundPhase { kCollecting, kMerging, kPersisting };

struct Round {
  std::uint64_t id = 0;
  FragmentId fragment = 0;
  Clock clock = 0;
  TimePoint opened = 0.0;
  std::uint32_t quorum = 1;
  RoundPhase phase = RoundPhase::kCollecting;
  std::optional<TimePoint> quorum_at, deadline;
  TimePoint window_end = 0.0;    // of the window that was set at the quorum; grace = auto moves the deadline beyond it
  bool capped = false;
  Incarnation only = 0;          // trigger = arrival: whose contribution made it, who is answered
  std::set<SessionId> waiting;   // pulled and not delivered
  std::set<std::string> pulled;  // learner ids, for reports
  std::set<std::string> idle;    // lockstep: of them, those whose window had no tokens
  TimePoint closed_at = 0.0;
  std::string reason;
  std::vector<Contribution> members;  // while merging
  std::vector<double> weights;
  double share = 1.0;                 // MergeJob::share
  bool as_sent = false;               // MergeJob::as_sent
  float outer_lr = 0.0f;              // that it is merged with: an order may change the setting meanwhile
  MergeResult result;
};

struct FragmentSlot : FragmentFormat {
  std::shared_ptr<const FragmentState> state;
  Image image;                                   // of state; with a compressed downlink the shadow, what its holders hold
  std::shared_ptr<const std::string> begin;      // encoded Begin of the image
  // Compressed downlink, once a round has been merged: what takes the holders of the version before to the image.
  struct Change {
    Version previous;
    Image bytes;
    std::shared_ptr<const std::string> begin;
  };
  std::optional<Change> change;
  std::map<Version, ConstBufferPtr> retained;    // anchor = syncer: images of earlier versions somebody works from
  Clock clock = 0;                               // of the round that made it
  std::uint64_t round = 0;
  Clock due = 0;
  TimePoint due_since = 0.0;                     // since when T_K >= due without an open round; 0 = not due
  std::uint64_t open_round = 0;                  // 0 = none
  Clock opened_at = 0;                           // clock of the last opening
  Version origin;                                // holder's version the first state came from
  std::uint64_t first_epoch = 0;                 // in which it came
  Version gave_way;                              // version of first weights that a holder's have replaced
  bool merged_here = false;                      // an outer step was made in this epoch
  SessionId init_from = 0;                       // session asked for its anchor
  JobId init_job = 0;
  std::optional<Begin> init_begin;
  std::string init_learner;                      // empty: what was stored
  std::optional<InitResult> init_result;         // until it is persisted
  std::optional<SavedFragment> saved;            // of an earlier life, until this one has weights
  Seconds merge_s = 0.0;                         // of its last merge, without the wait for earlier merges
  UsualNorm usual;                               // of what was merged

  // Learners have settled their accounts by these weights, or are about to: they give way to no others.
  bool gone_on() const { return state && (merged_here || open_round != 0 || !origin.none()); }
};

struct CatchUp {
  struct Turn {
    SessionId session = 0;
    std::uint64_t lacks = 0, sent = 0;  // bytes: when it came; when `until` was set
    TimePoint until = 0.0;
  };
  std::vector<Turn> turns;
  std::deque<Turn> waiting;
  std::optional<TimePoint> crowded_since;
};

// Of one reader: the parcel that is on its way to it.
struct Relay {
  Header asked;         // `offset`: the reader's credit
  SessionId donor = 0;  // 0: none is
  std::uint64_t ticket = 0;
  std::uint64_t granted = 0, passed = 0;  // bytes
};

// This shard as it was when it took a colour.
struct HeldCut {
  std::uint32_t colour = 0;
  std::string contents;  // body of MARKER
  std::map<std::string, ConstBufferPtr> parcels;
  ParcelDesk desk;
  std::optional<PeerId> reader;
  TimePoint used_at = 0.0;
};

struct JobInfo {
  FragmentId fragment = 0;
  std::uint64_t round = 0;
  Contribution contribution;  // screen
};

struct SyncerCore::Impl {
  explicit Impl(SyncerCoreOptions options);

  // syncer_core.cpp
  std::shared_ptr<const FragmentState> newest(FragmentId fragment) const;
  bool owns(FragmentId fragment) const;  // the plan gives it to this shard; false for numbers not in the plan
  std::uint32_t owned_fragments(std::uint32_t of_first) const;
  std::uint32_t owned_fragments() const { return owned_fragments(plan.size()); }
  std::uint32_t fragments_without_weights() const;
  std::vector<SyncerAction> handle(const SyncerEvent& event, TimePoint now);
  void on_frame(const FrameEvent& frame);
  static bool changes_nothing(const FrameEvent& frame);
  void on_tick();
  void serve_cap();
  void say_waiting();
  void say_gains();
  TimePoint next_deadline() const;
  void log(LogLevel level, std::string text) { actions.push_back(Log{level, std::move(text)}); }
  template <class J> void record(J&& line);
  void send(PeerId peer, MessageType type, const Session* session, std::string body, FragmentId fragment = 0,
            std::uint64_t offset = 0, std::uint8_t flags = 0);

  // syncer_sessions.cpp
  void on_hello(const FrameEvent& frame);
  void admit(PeerId peer, const Header& header, const Hello& hello);
  void turn_away(PeerId peer, const std::string& code, const std::string& text);
  void reject(PeerId peer, const std::string& code, const std::string& text);
  void violation(Session& session, const std::string& text);
  void end_session(SessionId id, const std::string& why, bool cut);
  void on_peer_gone(PeerId peer, const std::string& why);
  void on_heartbeat(Session& session, const Heartbeat& heartbeat);
  void check_lr(Session& session);
  void on_step(Session& session, const Step& step);
  void resolve_pending(SessionId probed, bool alive);
  void bump_epoch(std::uint64_t at_least);
  void set_layout(const Layout& layout);
  void forget_layout();
  void announce_layout();
  Session* session_of(PeerId peer);
  std::size_t live_sessions() const;
  bool stalled(const Session& session) const;
  std::string settings_difference(const std::map<std::string, std::string>& wanted) const;

  // syncer_growth.cpp
  struct Fit {
    std::size_t tensors = 0;         // the run's first ones, that the model has
    std::uint32_t fragments = 0;     // and the fragments they make up
    std::vector<TensorSpec> beyond;  // what it has added next
    std::string difference;          // not empty: it is another model
  };
  Fit fit(const Hello& hello) const;
  std::uint32_t known_fragments(const Hello& hello, const Fit& fit) const;
  void say_fit(const std::string& learner, const Fit& fit);
  bool alone(const Session& session) const;
  bool grow_if_agreed(SessionId greeted);
  bool grow(const std::vector<TensorSpec>& tensors);
  bool added(FragmentId fragment) const { return fragment >= plan.cycle(); }
  std::uint32_t quorum_of(FragmentId fragment) const;
  bool enough_have(FragmentId fragment) const;
  void fill_slots();
  void fit_to_plan(Account& account, Clock clock) const;
  void fit_to_plan(Session& session) const;

  // syncer_init.cpp
  void elect_anchors();
  void on_anchor(Session& session, const Begin& begin, BufferPtr bytes);
  void take_up(std::shared_ptr<const SavedRun> run);
  void decode_first(const Begin& begin, std::string learner, BufferPtr bytes);
  void on_init_done(const InitDone& done);
  void begin_with(FragmentId p, const InitResult& first);
  void maybe_recover(Session& session);
  bool never_began() const;
  void forget_run();

  // syncer_holders.cpp
  Version before_this_life(FragmentId p, Version held) const;
  Version held_by(const Session& session, FragmentId p) const;
  Session* best_holder(FragmentId p);
  bool set_aside_if_damaged(FragmentId p, const Image& image);
  bool fenced_by(PeerId peer, Incarnation incarnation, const Hello& hello, std::uint32_t fragments);

  // syncer_lives.cpp
  const Life* life_of(Incarnation incarnation) const;
  Account& account_for(Incarnation incarnation, const Hello& hello);
  std::set<Incarnation> incarnations_in_use() const;
  void bury(Account& account, std::string why);
  void settle_superseded();
  void count_tokens(Life& life, std::uint64_t tokens);
  void settle(Incarnation incarnation, FragmentId fragment, std::uint64_t to);
  std::size_t incarnations() const { return accounts.size() + settled.size(); }
  std::size_t incarnations_with(const MergedTable& table) const;
  bool room_for_newcomer();

  // syncer_island.cpp
  void on_lane(const FrameEvent& frame);
  BulkLane* lane_of(Session& session, PeerId peer);
  void bind_part(Session& session, BulkLane& lane, const Part& part);
  void complete_lanes(Session& session);
  PartMap map_of(const BulkLane& lane, const PayloadLayout& payload) const;
  void gather(Session& session, BulkLane& lane, const Header& header, const Begin& begin, bool keep);
  std::optional<std::pair<Begin, BufferPtr>> gathered(Session& session, BulkLane& lane);
  void give_up_gathering(Session& session, FragmentId p, PayloadKind kind, const std::string& why);
  void serve_lanes(Session& session, std::string* silent);

  // syncer_uplink.cpp
  void on_begin(Session& session, BulkLane& lane, const Header& header, const Begin& begin);
  void on_miss(Session& session, const BulkLane& lane, FragmentId p, bool idle);
  void ask_idle_again(Round& round);
  void on_chunk(Session& session, BulkLane& lane, const Header& header, Bytes payload);
  void on_transfer(Session& session, BulkLane& lane, Reassembly::Outcome outcome);
  void on_screen_done(const ScreenDone& done);
  bool eligible(const Session& session, FragmentId fragment, Clock clock) const;
  void pull_contributors();
  void pull_due();
  bool pull(Session& session, FragmentId fragment, std::uint64_t round, Clock clock);
  bool too_stale(const Version& base, FragmentId fragment) const;
  void grant(Session& session, BulkLane& lane);
  struct Implausible {
    std::string cause, text;
  };
  Implausible implausible(const Contribution& contribution) const;
  std::string largest_tensor(const Contribution& contribution) const;
  void refuse(const std::string& learner, Incarnation incarnation, const Begin& begin, DiscardReason reason,
              bool readopt, const std::string& text, std::string cause = {});
  void refuse_held(Account& account, FragmentId fragment, const std::string& text);
  void update_armed(std::optional<Clock> clock, Seconds step);
  Clock steps_between_syncs(const Session& session) const;

  // syncer_memory.cpp
  std::string memory_short(std::size_t learners) const;
  std::uint64_t largest_contribution() const;
  std::size_t quorum_lacks(FragmentId fragment) const;
  struct Promised {
    std::uint64_t quorums = 0, lacking = 0;  // bytes of the quorums of open rounds, and of what they lack
  };
  Promised promised() const;
  bool payload_memory_scarce() const;
  bool payload_fits(const Session& session, FragmentId fragment) const;
  bool round_fits(FragmentId fragment) const;
  std::uint64_t payload_bytes_held() const;
  // Every contribution held here: in mailboxes, being screened, being merged.
  template <class F>
  void for_each_held(F&& visit) const {
    for (const auto& [incarnation, account] : accounts) {
      for (const auto& held : account.mailbox) {
        if (held) visit(*held);
      }
    }
    for (const auto& [job, info] : jobs) {
      if (info.contribution.payload) visit(info.contribution);
    }
    for (const auto& [number, round] : rounds) {
      for (const auto& member : round.members) visit(member);
    }
  }

  // syncer_rounds.cpp
  Round& add_round(FragmentId fragment, Clock clock, TimePoint opened);
  void record_opening(const Round& round, const std::set<std::string>& pulled);
  std::size_t under_way() const;
  void open_rounds(std::optional<Clock> clock, Seconds step);
  void open_on_arrival();
  LogLevel pace_level() const;
  void say_pace(double gap);
  void count_missed(const Round& round);
  void lower_quorum(Round& round, std::size_t quorum);
  void check_rounds(Seconds step);
  void close_round(Round& round, const std::string& reason);
  void collect_again(Round& round);
  void on_merge_done(const MergeDone& done);
  RoundView view_of(const Round& round) const;
  std::vector<LearnerPace> pace() const;
  std::optional<Clock> clock_now() const;
  Seconds xi_step() const;
  Clock first_due_clock(FragmentId fragment) const;
  Clock next_due_clock(FragmentId fragment, Clock opened_at) const;

  // syncer_pacing.cpp
  bool paces_rounds() const;
  Traffic traffic_of(FragmentId fragment) const;
  bool trains(const Session& session) const;
  const Pacing& pacing();
  Seconds step_of(const Session& session);
  bool sets_pace(const Session& session);
  TimePoint merger_ready_at();
  Seconds merge_s_per_sync() const;
  void time_merge(const Round& round);
  TimePoint links_ready_at(FragmentId fragment);
  void expect_adoption(Session& session, FragmentId fragment);
  bool lags(const Session& session);
  bool downlink_is_full(const Session& session);
  void follow_uploads(Round& round);
  double share_of(const Round& round, double members_weight);
  std::vector<FragmentId> next_in_backlog(const Session& session, Seconds step) const;

  // syncer_publish.cpp
  void persist(FragmentId fragment, SavedFragment saved);
  void on_persisted(const Persisted& persisted);
  void publish(FragmentId fragment, std::uint64_t round, Clock clock, Incarnation only = 0);
  void prune_retained(FragmentId fragment);
  std::uint64_t retained_bytes() const;
  void queue_image(Session& session, FragmentId fragment);
  void pump(Session& session);
  std::uint64_t send_images(Session& session, std::uint64_t at_most);
  void pump_by_turns();
  void send_held_back(Session& session, FragmentId fragment);
  void note_delivery(Session& session, std::uint64_t received);
  MergedTable merged_table(FragmentId fragment) const;

  std::string status_json() const;
  std::string waiting_text() const;

  // syncer_catch_up.cpp
  void line_up(Session& session);
  bool turn_goes_on(CatchUp::Turn& turn);
  void give_turns();

  // syncer_finish.cpp
  void on_finish(Session& session, const Header& header);
  bool owes(const Session& session, FragmentId fragment) const;
  void collect_rest();

  // syncer_end.cpp
  bool budget_spent() const { return progress.reached(settings.max_tokens); }
  std::uint64_t tokens_of_others(const Session& session) const;
  bool run_is_ending() const;
  bool spends_budget(const Round& round) const;
  bool progress_is_news(const Session& session) const;
  bool makes_steps(const Session& session) const;
  bool somebody_stays() const;
  TimePoint awaited_until() const;
  bool schedule_runs() const;
  bool last_rounds_are_due() const;
  std::size_t last_quorum(FragmentId fragment) const;
  void open_last_round(FragmentId fragment);
  void open_last_rounds();
  bool work_is_moving() const;
  void end_run();
  std::string why_unmerged() const;
  void answer_stays();

  // syncer_ctl.cpp
  void on_ctl(const FrameEvent& frame);
  CtlReply obey(const Ctl& order);
  std::string carry_out(const Ctl& order);
  std::string change_settings(const std::map<std::string, std::string>& wanted);
  void obey_stored_orders();
  std::string drain(const std::string& learner, Seconds within_s);

  // syncer_relay.cpp
  Session* session_with(Incarnation incarnation);
  std::string unfit_donor(const Session& donor, const Session& recipient) const;
  void on_donor_offer(const FrameEvent& frame);
  void on_donor_request(const FrameEvent& frame);
  void on_donor_chunk(Session& session, const FrameEvent& frame);
  void pass_credit(Relay& relay);
  void tell_donor(const Relay& relay, std::uint8_t flags, std::string name);
  void decline(PeerId reader, const Header& asked, const std::string& why);
  void withdraw(Relay& relay);
  void on_reader_gone(PeerId peer);
  void on_donor_gone(SessionId donor, const std::string& why);

  // syncer_snapshot.cpp
  void meet_colour(std::uint32_t met);
  void take_cut();
  void on_marker(const FrameEvent& frame);
  void give_own_parcel(const FrameEvent& frame);
  void drop_idle_cut();

  // syncer_probe.cpp
  void on_probe(const FrameEvent& frame);
  std::string run_outline() const;
  std::string show_weights(const FrameEvent& frame, OutFrame* reply);
  std::string probe_disturbs() const;

  SyncerCoreOptions options;
  const Settings& settings;  // in `options`; only an order changes them
  TimePoint now = 0.0;
  TimePoint started = -1.0;
  std::vector<SyncerAction> actions;

  std::uint64_t epoch = 0;
  std::optional<Layout> layout;
  Plan plan;
  using Extent = RunModel::Extent;
  std::vector<Extent> extents;              // of layout and plan: as the run began, and after each growth
  std::shared_ptr<const RunModel> model;    // these three, for who stores them
  std::vector<FragmentSlot> slots;          // by number in the plan; those of other shards stay empty
  BufferPool arrivals;                      // contributions
  std::map<SessionId, Session> sessions;
  std::unordered_map<PeerId, SessionId> peer_session;
  std::map<Incarnation, Account> accounts;
  std::set<Incarnation> superseded;         // accounts of lives with a successor, until nothing of theirs is held
  // Of all other incarnations: per fragment, merged_to. Their number grows with every kill, so a row is small.
  std::map<Incarnation, std::vector<std::uint64_t>> settled;
  std::map<Incarnation, Life> past;         // of those of them that said HELLO here; a merged table names the others
  std::map<PeerId, PendingHello> pending_hellos;
  std::map<PeerId, Relay> relays;           // of all who may ask for parcels
  std::uint64_t next_ticket = 1;
  std::uint32_t colour = 0;                 // the highest that is known to have been used
  std::optional<HeldCut> cut;
  CatchUp catch_up;
  ProbeTurns probes;
  struct Shown {  // to who reads the weights; held until the last byte has been asked for
    PeerId peer = 0;
    FragmentId fragment = 0;
    std::shared_ptr<const FragmentState> state;
  } shown;
  std::map<std::uint64_t, Round> rounds;
  std::unordered_map<JobId, JobInfo> jobs;
  JobId next_job = 1;
  std::uint64_t next_round = 1;
  std::uint64_t rounds_merged = 0;
  std::uint64_t images_sent = 0, changes_sent = 0;  // to learners; an island counts as one
  std::optional<TimePoint> elect_at;        // wait for more holders until then
  Ema xi_quorum{0.3}, xi_sync{0.3}, round_s{0.3}, due_gap{0.2};
  std::optional<Pacing> pacing_now;         // in this handle()
  std::optional<TimePoint> links_busy_until;  // a due round waits for the links, or for earlier merges
  TimePoint merged_at = 0.0;                // when the last merge ended
  std::size_t slow_merges = 0;              // in a row, after which one sync of the model took longer than sync_every steps
  TimePoint links_busy_at = 0.0;            // when one last did
  std::size_t long_gaps = 0;  // in a row
  std::map<FragmentId, TimePoint> undelivered;  // published, not yet at any learner: closed_at
  std::optional<TimePoint> shutdown_at;
  bool stopped = false;
  RunProgress progress;
  bool ended = false;                       // the budget is spent and the weights are final: nothing is merged any more
  bool paused = false;                      // by an order: no round is opened
  std::deque<std::pair<Ctl, CtlReply>> orders;     // the last ones
  std::map<std::string, std::string> began_with;   // settings that an order has changed, as they were at first
  std::map<std::string, TimePoint> sent_away;      // learner ids that nobody may join under yet, and until when
  std::map<std::string, std::uint64_t> refusals;   // of contributions, by reason
  TokenBucket up_cap, down_cap;             // bandwidth_cap_bytes_per_s
  SessionId served = 0;                     // by the last turn under it
  Reminder stuck;  // that nothing can be merged
  std::map<Incarnation, std::string> fenced;  // turned away, since this syncer is stale to them, and how that showed
  TimePoint say_fenced_at = 0.0;
  bool same_data_warned = false;
  bool slow_warned = false;                 // syncs have become rarer than sync_every asks for
  bool nothing_new = false;                 // in this handle()
  TimePoint next_tick = 0.0;                // when time alone changes something
  std::vector<SessionId> dead;              // ended during this handle(); erased at its end
};

}  // namespace diloco
