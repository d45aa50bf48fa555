#include "diloco/core/island.h"

#include <algorithm>
#include <bit>
#include <cmath>
#include <limits>

namespace diloco {
namespace {

constexpr std::int64_t kNothing = std::numeric_limits<std::int64_t>::max();  // leaves the minimum to the others
constexpr unsigned kStepBits = 42;
constexpr std::size_t kHead = 17, kEachShard = 4, kEach = 11 + kCopiesKept;

std::int64_t number(const Version& version) {
  return static_cast<std::int64_t>(version.epoch << kStepBits | version.n);
}
Version version_of(std::int64_t number) {
  if (number == kNothing) return {};
  const auto bits = static_cast<std::uint64_t>(number);
  return {bits >> kStepBits, bits & ((std::uint64_t{1} << kStepBits) - 1)};
}

// Oldest and newest: the minimum of the number and of its negative.
void put_version(std::vector<std::int64_t>* out, const std::optional<Version>& version) {
  out->push_back(version ? number(*version) : kNothing);
  out->push_back(version ? -number(*version) : kNothing);
}
Version common_version(const std::int64_t* at) { return at[0] == -at[1] ? version_of(at[0]) : Version{}; }

// A random 64-bit number in two halves, so that the smallest is the leader's whatever its sign.
void put_wide(std::vector<std::int64_t>* out, std::uint64_t value, bool mine) {
  out->push_back(mine ? static_cast<std::int64_t>(value >> 32) : kNothing);
  out->push_back(mine ? static_cast<std::int64_t>(value & 0xffffffff) : kNothing);
}
std::uint64_t wide(const std::int64_t* at) {
  return static_cast<std::uint64_t>(at[0]) << 32 | static_cast<std::uint64_t>(at[1]);
}

}  // namespace

bool IslandPlan::copies_may_be_late() const {
  for (std::size_t p = 0; p < orders.fragments.size(); ++p) {
    if (orders.fragments[p].stage && !orders.fragments[p].prepare && go(p)) return false;
  }
  return true;
}

std::size_t exchange_length(std::size_t fragments, std::size_t shards) { return kHead + kEachShard * shards + kEach * fragments; }

std::uint64_t rounding_seed(const Settings& settings, Incarnation incarnation, FragmentId fragment, std::uint64_t step) {
  if (settings.wire_rounding == Rounding::kNearest) return 0;
  // Odd factors and a shift: no two copies of one life have the same seed, and near ones have seeds that are not near.
  const std::uint64_t x = (incarnation + (std::uint64_t{fragment} << 40) + step) * 0x9e3779b97f4a7c15u;
  return (x ^ (x >> 32)) * 0xd6e8feb86659fd93u | 1u;
}

std::vector<std::int64_t> encode_exchange(const IslandReport& report, const IslandOrders* orders, std::size_t shards) {
  const std::size_t fragments = report.ready.size();
  std::vector<std::int64_t> out;
  out.reserve(exchange_length(fragments, shards));
  const bool mine = orders != nullptr;
  put_wide(&out, mine ? orders->incarnation : 0, mine);
  out.push_back(mine ? orders->more + 2 * orders->failed : kNothing);
  out.push_back(mine ? static_cast<std::int64_t>(orders->fragments.size()) : kNothing);
  out.push_back(mine ? orders->colour : kNothing);
  const double leave_within_ms = std::min(std::ceil(1000.0 * report.leave_within_s), 1e9);
  out.push_back(leave_within_ms > 0.0 ? static_cast<std::int64_t>(leave_within_ms) : kNothing);
  out.push_back(report.finishing);
  put_wide(&out, mine ? orders->progress.tokens : 0, mine);
  put_wide(&out, mine ? orders->progress.clock : 0, mine);
  put_wide(&out, mine ? orders->max_tokens : 0, mine);
  const InnerScale scale = mine ? orders->inner_scale : InnerScale{};
  for (const double value : {scale.rate, scale.momentum_power, scale.variance_power, scale.room}) {
    out.push_back(mine ? std::bit_cast<std::int64_t>(value) : kNothing);
  }
  for (std::size_t shard = 0; shard < shards; ++shard) {
    put_wide(&out, mine ? orders->sessions[shard].id : 0, mine);
    put_wide(&out, mine ? orders->sessions[shard].lane_token : 0, mine);
  }
  for (std::size_t p = 0; p < fragments; ++p) {
    put_version(&out, report.ready[p]);
    put_version(&out, report.arrived[p]);
    const FragmentOrder* order = mine && p < orders->fragments.size() ? &orders->fragments[p] : nullptr;
    const auto put = [&](std::int64_t value) { out.push_back(order ? value : mine ? 0 : kNothing); };
    put(order ? order->stage + 2 * order->coarseness : 0);
    put(order ? number(order->adopt) : 0);
    put(order ? static_cast<std::int64_t>(order->formula) : 0);
    put(order ? static_cast<std::int64_t>(order->sent_step) : 0);
    put(order ? order->back + 2 * order->dropped + 4 * order->prepare : 0);
    const auto kind = static_cast<std::int64_t>(p < report.kinds.size() ? report.kinds[p] : PayloadKind::kImage);
    out.push_back(mine ? (order && order->reset_inner_state) + 2 * kind : kNothing);
    put(order ? number(order->sent_base) : 0);
    for (std::size_t i = 0; i < kCopiesKept; ++i) put(order ? static_cast<std::int64_t>(order->kept[i]) : 0);
  }
  return out;
}

IslandPlan decode_exchange(const std::vector<std::int64_t>& minimum, std::uint64_t tokens, std::size_t shards) {
  IslandPlan plan;
  const std::int64_t* at = minimum.data();
  plan.tokens = tokens;
  plan.orders.incarnation = wide(at);
  plan.orders.more = (at[2] & 1) != 0;
  plan.orders.failed = (at[2] & 2) != 0;
  plan.orders.fragments.resize(static_cast<std::size_t>(at[3]));
  plan.orders.colour = static_cast<std::uint32_t>(at[4]);
  plan.leave_within_s = at[5] == kNothing ? 0.0 : static_cast<double>(at[5]) / 1000.0;
  plan.finishing = at[6] != 0;
  plan.orders.progress = {wide(at + 7), wide(at + 9)};
  plan.orders.max_tokens = wide(at + 11);
  plan.orders.inner_scale = {std::bit_cast<double>(at[13]), std::bit_cast<double>(at[14]), std::bit_cast<double>(at[15]),
                             std::bit_cast<double>(at[16])};
  at += kHead;
  plan.orders.sessions.resize(shards);
  for (IslandOrders::Session& session : plan.orders.sessions) {
    session = {wide(at), wide(at + 2)};
    at += kEachShard;
  }
  for (FragmentOrder& order : plan.orders.fragments) {
    plan.ready.push_back(common_version(at));
    plan.arrived.push_back(common_version(at + 2));
    order.stage = (at[4] & 1) != 0;
    order.coarseness = static_cast<kernels::Coarseness>(at[4] / 2);
    order.adopt = version_of(at[5]);
    order.formula = static_cast<AdoptFormula>(at[6]);
    order.sent_step = static_cast<std::uint64_t>(at[7]);
    order.back = (at[8] & 1) != 0;
    order.dropped = (at[8] & 2) != 0;
    order.prepare = (at[8] & 4) != 0;
    order.reset_inner_state = (at[9] & 1) != 0;
    plan.kinds.push_back(static_cast<PayloadKind>(at[9] / 2));
    order.sent_base = version_of(at[10]);
    for (std::size_t i = 0; i < kCopiesKept; ++i) order.kept[i] = static_cast<std::uint64_t>(at[11 + i]);
    at += kEach;
  }
  return plan;
}

}  // namespace diloco
