#include "diloco/lab/lab_json.h"

#include <algorithm>
#include <initializer_list>

#include <fmt/format.h>
#include <nlohmann/json.hpp>

#include "diloco/base/errors.h"
#include "diloco/lab/decoupled.h"
#include "diloco/lab/failures.h"

namespace diloco::lab {

using nlohmann::json;

namespace {

void known(const json& in, std::initializer_list<const char*> names) {
  for (const auto& [name, value] : in.items()) {
    if (std::find(names.begin(), names.end(), name) == names.end()) throw ConfigError(fmt::format("lab: '{}' is unknown", name));
  }
}

Failures failures_from(const json& in) {
  known(in, {"chips", "slice_chips", "mtbi_chip_s", "elastic", "downscale_s", "upscale_s", "restart_s", "returns", "repair_s"});
  Failures f;
  f.chips = in.at("chips");
  f.slice_chips = in.value("slice_chips", f.slice_chips);
  f.mtbi_chip_s = in.value("mtbi_chip_s", f.mtbi_chip_s);
  f.elastic = in.value("elastic", f.elastic);
  f.downscale_s = in.value("downscale_s", f.downscale_s);
  f.upscale_s = in.value("upscale_s", f.upscale_s);
  f.restart_s = in.value("restart_s", f.restart_s);
  f.returns = in.value("returns", f.returns);
  f.repair.mean_s = in.value("repair_s", f.repair.mean_s);
  check(f);
  return f;
}

DecoupledLearner learner_from(const json& in, Seconds horizon_s) {
  known(in, {"step_s", "jitter", "failures", "seed"});
  DecoupledLearner learner;
  learner.step_s = in.at("step_s");
  learner.jitter = in.value("jitter", 0.0);
  if (in.contains("failures")) learner.life = sample_timeline(failures_from(in.at("failures")), horizon_s, in.at("seed"));
  return learner;
}

template <class F>
std::string answer(const std::string& text, F&& what) {
  try {
    return what(json::parse(text)).dump();
  } catch (const json::exception& error) {
    throw ConfigError(fmt::format("lab: {}", error.what()));
  }
}

}  // namespace

std::string goodput_json(const std::string& text) {
  return answer(text, [](const json& in) -> json {
    const Failures failures = failures_from(in.at("failures"));
    const Seconds horizon = in.at("horizon_s");
    const Expected closed = expected(failures, horizon);
    const Timeline life = sample_timeline(failures, horizon, in.at("seed"));
    return {{"closed_form", closed.goodput}, {"closed_form_training", closed.training}, {"goodput", life.work_s / horizon},
            {"training", life.trained_s / horizon}, {"failures", life.failures}};
  });
}

std::string decoupled_json(const std::string& text) {
  return answer(text, [](const json& in) -> json {
    known(in, {"settings", "learners", "horizon_s", "seed"});
    DecoupledRun run;
    for (const auto& [name, value] : in.at("settings").items()) run.settings.set(name, value.get<std::string>());
    run.settings.validate();
    run.horizon_s = in.at("horizon_s");
    run.seed = in.at("seed");
    for (const auto& learner : in.at("learners")) run.learners.push_back(learner_from(learner, run.horizon_s));
    const DecoupledResult r = run_decoupled(run);
    return {{"goodput", r.goodput}, {"merged_goodput", r.merged_goodput}, {"uptime", r.uptime},
            {"outer_progress", r.outer_progress}, {"core_events", r.core_events}, {"merges", r.merges},
            {"failures", r.failures}, {"members", r.members}, {"violations", r.violations}};
  });
}

}  // namespace diloco::lab
