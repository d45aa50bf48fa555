#include "diloco/base/presets.h"

#include "diloco/rule/constants.h"

namespace diloco {

const std::vector<PresetInfo>& presets() {
  static const std::vector<PresetInfo> all = {
      {"auto",
       "ours",
       "For fine-tuning and for training from scratch. The isotropic merge with Nesterov momentum on hidden matrices and on the embeddings "
       "and heads of a vocabulary, and a plain average with a lower outer learning rate on small tables, classifiers and routers. The "
       "syncer fits these values to the run, and measures how large an outer step can be. docs/results/quality.md has the results.",
       {rule::kSettings.begin(), rule::kSettings.end()}},
      {"decoupled",
       "Decoupled DiLoCo (2026)",
       "Schedule, quorum, grace, weights, merge, anchor and overwriting are the paper's. It publishes no outer learning "
       "rate: 0.4 with momentum 0.9 is our choice, Streaming DiLoCo's value. "
       "gamma 0.8 is our choice too. Contributions travel as bf16.",
       {{"mode", "decoupled"},       {"sync_every", "24"},           {"num_fragments", "24"},
        {"overlap_steps", "2"},      {"min_quorum", "1"},            {"grace", "adaptive"},
        {"fragmenter", "balanced"},  {"weights", "tokens_per_step"}, {"merge", "rda"},
        {"outer_optimizer", "nesterov"}, {"outer_lr", "0.4"},        {"outer_momentum", "0.9"},
        {"anchor", "syncer"},        {"adopt", "overwrite"}}},
      {"streaming",
       "Streaming DiLoCo (2025)",
       "The paper has an outer learning rate of 0.4, a momentum of 0.9 and one step of overlap, and keeps half of the local weights. "
       "Each of its 8 fragments has 3 interleaved layers, so give num_fragments = layers / 3. Its FP4 "
       "deltas travel as bf16 here.",
       {{"mode", "lockstep"},        {"offsets", "streaming"},       {"sync_every", "100"},
        {"num_fragments", "8"},      {"overlap_steps", "1"},         {"fragmenter", "strided"},
        {"weights", "equal"},        {"merge", "mean"},              {"outer_optimizer", "nesterov"},
        {"outer_lr", "0.4"},         {"outer_momentum", "0.9"},      {"adopt", "blend"},          {"blend_alpha", "0.5"}}},
      {"diloco",
       "DiLoCo (2023)",
       "All weights are averaged every 500 steps, and travel as f32. The outer step has Nesterov momentum with the paper's best values, "
       "a learning rate of 0.7 and a momentum of 0.9.",
       {{"mode", "lockstep"},        {"sync_every", "500"},          {"num_fragments", "1"},
        {"overlap_steps", "0"},      {"weights", "equal"},           {"merge", "mean"},
        {"outer_optimizer", "nesterov"}, {"outer_lr", "0.7"},        {"outer_momentum", "0.9"},
        {"adopt", "overwrite"},      {"wire_dtype", "f32"}}},
      {"async",
       "Asynchronous Local-SGD (2024)",
       "Each learner is merged alone when it has made its steps, and answered alone. Delayed Nesterov with c = 0; "
       "outer_delay should be the number of learners, 4 in the paper's main runs. Learners keep training while the answer is in flight, "
       "whereas those of the paper wait.",
       {{"mode", "decoupled"},       {"trigger", "arrival"},         {"step_counts", "dylu"},
        {"sync_every", "50"},        {"num_fragments", "1"},         {"overlap_steps", "0"},
        {"grace", "none"},           {"weights", "equal"},           {"merge", "mean"},
        {"outer_optimizer", "delayed_nesterov"}, {"outer_lr", "0.7"},
        {"outer_momentum", "0.9"},   {"outer_delay", "4"},           {"outer_delay_c", "0"},
        {"adopt", "overwrite"}}},
      {"finetune",
       "ours",
       "A plain average without momentum, which drops no updates. It costs the syncer little, but learns much less than auto at "
       "the same learning rate.",
       {{"mode", "decoupled"},       {"sync_every", "16"},           {"num_fragments", "8"},
        {"overlap_steps", "2"},      {"merge", "mean"},              {"outer_optimizer", "sgd"},
        {"outer_lr", "1"},           {"adopt", "rebase"},            {"outliers", "refuse"}}},
  };
  return all;
}

}  // namespace diloco
