// Random scenarios really reach what the invariants of the fit, of buffers and of leases look at.
#include <gtest/gtest.h>

#include <map>
#include <nlohmann/json.hpp>
#include <set>
#include <string>

#include "diloco/sim/scenario.h"

namespace diloco::sim {
namespace {

void note_fit(const nlohmann::json& line, std::set<std::string>& missing) {
  const std::map<std::string, std::string> chosen = line.at("settings");
  for (const auto& [name, value] : chosen) missing.erase(std::string(name).append(" = ").append(value));
  if (!chosen.contains("outer_lr")) missing.erase("the user's own rate");
}

void note_adapted(const nlohmann::json& merge, std::set<std::string>& missing) {
  if (!merge.contains("extrapolation")) return;
  if (merge.at("extrapolation") > 1.0) missing.erase("a lengthened step");
  if (merge.at("members").size() > 2 && merge.value("iso_gain", 3.0) < 1.01) missing.erase("a damped gain");
}

TEST(RandomDraws, MoveEveryChoiceOfThePreset) {
  std::set<std::string> missing = {"sync_every = 8",      "outer_momentum = 0.75", "wire_bits = 2", "downlink_bits = 2",
                                   "the user's own rate", "a coarse merge",        "a damped gain", "a lengthened step"};
  for (std::uint64_t seed = 1; seed < 1000 && !missing.empty(); ++seed) {
    const Scenario scenario = random_scenario(seed, false);
    if (!cluster_options(scenario).settings.fit) continue;
    for (const std::string& line : run_scenario(scenario, 10'000, true).lines) {
      if (line.find(R"("event":"fit")") != std::string::npos) note_fit(nlohmann::json::parse(line), missing);
      if (line.find(R"("coarseness":)") != std::string::npos) missing.erase("a coarse merge");
      if (line.find(R"("event":"merge")") != std::string::npos) note_adapted(nlohmann::json::parse(line), missing);
    }
  }
  EXPECT_EQ(missing, std::set<std::string>());
}

TEST(RandomDraws, MergeBuffersAndLeaseData) {
  std::uint64_t merges_with_buffers = 0, lease_requests = 0;
  for (std::uint64_t seed = 100; seed < 130; ++seed) {
    const Scenario scenario = random_scenario(seed, true);
    Outcome outcome = run_scenario(scenario, 2000);
    EXPECT_EQ(run_scenario(scenario_from_json(to_json(scenario)), 2000).hash, outcome.hash) << seed;
    if (cluster_options(scenario).layout.tensors.back().buffer) merges_with_buffers += outcome.merges;
    lease_requests += outcome.events_by_kind[std::string("message_") + message_name(MessageType::kLease)];
  }
  EXPECT_GT(merges_with_buffers, 50U);
  EXPECT_GT(lease_requests, 50U);
}

}  // namespace
}  // namespace diloco::sim
