#include "diloco/rule/state.h"

#include <fmt/format.h>

#include <algorithm>
#include <cmath>
#include <functional>
#include <nlohmann/json.hpp>
#include <utility>
#include <vector>

namespace diloco::rule {
namespace {

using nlohmann::json;

constexpr std::size_t kMostFactors = 128;

json factors_json(const std::map<FragmentId, float>& factors) {
  std::vector<std::pair<FragmentId, float>> kept(factors.begin(), factors.end());
  std::ranges::stable_sort(kept, std::greater(), [](const auto& entry) { return std::abs(std::log(entry.second)); });
  kept.resize(std::min(kept.size(), kMostFactors));
  json out = json::object();
  // The shortest digits of a float give the same float again, and are half as many as those of its double.
  for (const auto& [fragment, factor] : kept) out[std::to_string(fragment)] = json::parse(fmt::to_string(factor));
  return out;
}

bool is_valid(const RuleState& state) {
  const auto is_positive = [](const auto& entry) { return entry.second > 0.0F && std::isfinite(entry.second); };
  return std::min({state.peak_stride, state.announced_stride, state.peak_speed, state.round_steps}) >= 0.0 && state.inner.is_valid() &&
         std::max(state.coarse_up, state.coarse_down) <= kernels::kMostCoarseness && std::ranges::all_of(state.factors, is_positive);
}

}  // namespace

RuleState newer_of(const StoredState& own, const StoredState& other) {
  RuleState state = other.revision > own.revision ? other.state : own.state;
  state.peak_speed = std::max(own.state.peak_speed, other.state.peak_speed);
  if (own.state.announced_stride == other.state.announced_stride) {
    state.peak_stride = std::max(own.state.peak_stride, other.state.peak_stride);
  }
  return state;
}

std::string encode(const StoredState& stored) {
  const RuleState& state = stored.state;
  json out{{"revision", stored.revision},
           {"learners", state.learners},
           {"orthogonal", state.orthogonal},
           {"peak_stride", state.peak_stride},
           {"announced_stride", state.announced_stride},
           {"peak_speed", state.peak_speed},
           {"rises_until", state.rises_until},
           {"halved", state.halved},
           {"round_steps", state.round_steps},
           {"inner", {state.inner.rate, state.inner.momentum_power, state.inner.variance_power}},
           {"factors", factors_json(state.factors)}};
  // The text crosses slow links whenever it changes, so it leaves out these values if they are the usual ones.
  if (state.inner.room != 1.0) out["room"] = state.inner.room;
  if (state.reached_stride != state.peak_stride) out["reached_stride"] = state.reached_stride;
  if (state.coarse_up != 0) out["coarse_up"] = state.coarse_up;
  if (state.coarse_down != 0) out["coarse_down"] = state.coarse_down;
  if (state.warmed_at != 0) out["warmed_at"] = state.warmed_at;
  return out.dump();
}

std::optional<StoredState> decode(const std::string& text) {
  try {
    const json from = json::parse(text);
    const json& inner = from.at("inner");
    RuleState state{.learners = from.at("learners"),
                    .orthogonal = from.at("orthogonal"),
                    .missing_since = std::nullopt,
                    .peak_stride = from.at("peak_stride"),
                    .announced_stride = from.at("announced_stride"),
                    .peak_speed = from.at("peak_speed"),
                    .rises_until = from.at("rises_until"),
                    .reached_stride = from.value("reached_stride", from.at("peak_stride")),
                    .warmed_at = from.value("warmed_at", Clock{0}),
                    .halved = from.at("halved"),
                    .coarse_up = from.value("coarse_up", kernels::Coarseness{0}),
                    .coarse_down = from.value("coarse_down", kernels::Coarseness{0}),
                    .round_steps = from.at("round_steps"),
                    .inner = {inner.at(0), inner.at(1), inner.at(2), from.value("room", 1.0)},
                    .factors = {}};
    for (const auto& [fragment, factor] : from.at("factors").items()) state.factors[json::parse(fragment).get<FragmentId>()] = factor;
    if (!is_valid(state)) return std::nullopt;
    return StoredState{std::move(state), from.at("revision")};
  } catch (const json::exception&) {
    return std::nullopt;
  }
}

}  // namespace diloco::rule
