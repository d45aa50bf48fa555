#include "diloco/base/codes.h"

#include <fmt/format.h>

#include <algorithm>
#include <array>

namespace diloco {

std::span<const CodeInfo> codes_table() {
  using enum CodeKind;
  static constexpr auto kCodes = std::to_array<CodeInfo>({
      // Merging
      {"contribution-refused", kQuality, "A learner's update was not finite or not usable, and was not merged."},
      {"update-not-finite", kQuality, "A learner's update holds NaN or Inf, so it takes the global weights again."},
      {"outlier", kQuality, "A learner's updates are far longer than those of the others."},
      {"outer-step-diverges", kQuality, "The outer step on a tensor keeps overshooting."},
      {"outer-settings", kQuality, "The settings of the outer optimizer are known to train badly."},
      {"unmatched-merge-rule", kQuality, "A rule of `merge_overrides` matches no parameter."},
      {"learning-rates-differ", kQuality, "Learners train with very different learning rates."},
      {"preset-choice", kOther, "The preset has fitted a setting to the run."},
      {"syncer-waits", kRoutine, "Something keeps the syncer from making outer steps."},
      {"slow-merge", kOther, "Merging takes longer than the sync interval."},
      {"slow-sync", kOther, "The links make the sync interval longer than `sync_every`."},
      {"learner-late", kOther, "A learner keeps missing rounds."},
      {"upload-dropped", kOther, "An island's upload was given up before all of its parts had come."},
      {"work-dropped", kQuality, "Local work that was not merged is dropped."},
      // Weights
      {"progress-lost", kQuality, "The syncer continues from older weights than the run once had."},
      {"weights-differ", kQuality, "Learners hold different weights under one version."},
      {"anchor-damaged", kQuality, "A learner's copy of the global weights has changed in its memory."},
      {"shard-untrained", kQuality, "One shard has no trained weights, while another has."},
      {"first-weights-unusable", kOther, "The weights that the syncer was to begin with are not finite, so it takes others."},
      {"first-weights-idle", kQuality, "The run began with the weights of a bare learner that has not trained."},
      {"first-weights-replaced", kQuality, "The weights of a learner that has not trained have given way to those of one that will."},
      {"run-begins-anew", kOther, "The first learner left before its weights had arrived, and the next one has another model."},
      {"new-epoch", kOther, "The syncer has raised its epoch, which is normal after a restart."},
      {"no-global-weights", kQuality, "A learner uses its own weights, because the global ones have not arrived."},
      {"weights-loaded-late", kQuality, "Weights were loaded into a model that had already joined a run."},
      {"weights-swapped", kQuality, "Parameters were changed between two steps."},
      {"adoption-undone", kQuality, "The inner optimizer writes its own copy of the weights over the global ones."},
      {"optimizer-copies", kQuality, "The inner optimizer has copies of the initial weights that receive no adoptions."},
      {"replicas-differ", kQuality, "The ranks of an island start with different copies of the weights."},
      // The model and the script
      {"frozen-tensors-differ", kQuality, "Learners have different values in tensors that are not synchronised."},
      {"parameters-local", kQuality, "Some parameters are trained by one learner alone."},
      {"parameters-missing", kQuality, "A learner lacks parameters that were added to the run."},
      {"growth-refused", kQuality, "The run cannot take the parameters that learners have added."},
      {"buffers-local", kQuality, "Some buffers are not synchronised."},
      {"unmatched-local-buffer", kQuality, "A name in `local_buffers` matches no buffer."},
      {"large-buffers", kOther, "Buffers make up much of every sync."},
      {"less-precision", kQuality, "A parameter is synchronised with less precision than it has."},
      {"no-model-folder", kOther, "The model cannot be written in the form that its framework loads."},
      {"export-names", kQuality, "The export will not match the model's `state_dict()`."},
      {"tokens-not-counted", kQuality, "Steps or samples are counted in place of tokens."},
      {"tokens-rising", kQuality, "A learner counts more tokens at every step, as a running total does."},
      {"inner-step", kQuality, "The inner optimizer was stepped directly, so nothing was synchronised."},
      {"no-budget", kQuality, "A schedule needs the run's token budget, which is not known."},
      {"argument-replaced", kRoutine, "The launcher has replaced an argument of the script."},
      {"figure-dropped", kOther, "A figure that the script has reported is not shown."},
      {"figure-not-finite", kOther, "A figure that the script has reported is NaN or Inf."},
      // Data
      {"same-data", kQuality, "Learners seem to train on the same batches."},
      {"no-share", kQuality, "A learner reads all the data instead of a share."},
      {"shares-overlap", kQuality, "The learners' shares of the data may overlap."},
      {"refused-data", kOther, "The learner's dataset is not the one that the run leases under that name."},
      {"no-lease", kQuality, "A learner chooses samples itself, because it has no lease."},
      {"data-position", kQuality, "The exact position in the data is not restored, so samples may be repeated or skipped."},
      {"uneven-ranks", kQuality, "The ranks of an island drop or repeat samples."},
      {"slow-reading", kOther, "The dataset is read more often, or by fewer workers, than it could be."},
      // Recovery
      {"schedule-restarts", kQuality, "A learning rate schedule begins again on trained weights."},
      {"script-changed", kOther, "The script has other settings, constants or data than before, and they take effect."},
      {"no-donor", kQuality, "No other learner gave its optimizer state, so this one's is older or fresh."},
      {"donor-failed", kOther, "A transfer of optimizer state between two learners has failed."},
      {"state-arriving", kRoutine, "A learner is still receiving optimizer state."},
      {"state-not-restored", kQuality, "A part of a learner's stored or recovered state is not used."},
      {"state-not-kept", kQuality, "A learner's optimizer state is missing from a snapshot or from the next launch."},
      {"state-by-position", kQuality, "Optimizer state is paired with parameters by position, although their order has changed."},
      {"steps-differ", kOther, "The ranks of a collective run continue from different steps."},
      {"learners-missing", kQuality, "Learners of the snapshot that the run began from have not joined."},
      {"checkpoints-shared", kQuality, "Several learners save their checkpoints into one directory."},
      {"checkpoints-ignored", kQuality, "A learner does not load the checkpoints of a directory that is not its own."},
      // Leaving
      {"left-on-request", kRoutine, "A learner has left the run because it was asked to."},
      {"over-budget", kRoutine, "A learner keeps training although the budget is spent."},
      {"run-ended-first", kRoutine, "The run ended before a learner had delivered its last steps."},
      {"finished-late", kOther, "The run or a script ended without the last work of a learner."},
      {"work-not-delivered", kQuality, "A learner leaves without having delivered all of its work."},
      {"weights-not-final", kQuality, "A learner ends without the last global weights."},
      {"never-joined", kQuality, "A script has trained without ever having reached the syncer."},
      {"error-at-exit", kOther, "An error occurred while a learner was ending."},
      // Connections
      {"syncer-away", kRoutine, "A learner has no connection to a shard, and keeps retrying."},
      {"syncer-back", kRoutine, "A learner is connected to a shard again."},
      {"learner-waits", kRoutine, "A learner waits for one of its ranks, or in lockstep for the others."},
      {"part-disconnected", kRoutine, "A rank of an island has lost its own connection to a shard."},
      {"protocol-violation", kOther, "A shard sent something that the protocol does not allow."},
      {"no-answer", kOther, "No syncer answers at the address."},
      {"key-not-admitted", kOther, "The caller has no key that is on the syncer's allow-list."},
      {"other-run", kOther, "The syncer at the address has another key than the expected one, or uses none."},
      {"other-history", kOther, "The syncer's weights do not continue the trained ones that a joined site has."},
      {"other-protocol", kOther, "The syncer at the address speaks another version of the protocol."},
      {"other-timeline", kOther, "A learner is kept out, because it started before the run went back to a snapshot."},
      {"key-trouble", kOther, "The syncer has rejected a connection for its keys, or cannot use the changed allow-list."},
      {"allow-list-link", kOther, "The allow-list is a symbolic link, which the syncer follows only once."},
      {"port-in-use", kOther, "Another program listens on the syncer's port."},
      {"loopback-name", kOther, "The syncer's host name leads to an address that other machines cannot reach."},
      // Refusals of a learner
      {"refused-protocol", kOther, "The learner and the syncer speak different versions of the protocol."},
      {"refused-malformed", kOther, "A message between the learner and the syncer could not be used."},
      {"refused-role", kOther, "The peer did not introduce itself as a learner."},
      {"refused-shard", kOther, "The learner's addresses are not those of one run's shards in order."},
      {"refused-key", kOther, "The learner's keys do not fit the syncer or the learner's id."},
      {"refused-run-id", kOther, "The learner belongs to a run with another `run_id`."},
      {"refused-settings", kOther, "The learner needs other settings than the run has."},
      {"refused-codec", kOther, "The learner does not know a codec of the run."},
      {"refused-learner-id", kOther, "The learner's incarnation belongs to another id."},
      {"refused-duplicate-id", kOther, "A live learner has the same id."},
      {"refused-superseded", kOther, "The run has given up this process of the learner, so it must start again."},
      {"refused-ejected", kOther, "The learner was ejected for unusable updates or weights."},
      {"refused-tokens", kOther, "The learner has counted more tokens for a step than is plausible."},
      {"refused-full", kOther, "The run has no room for another learner."},
      {"refused-layout", kOther, "The learner has another model than the run."},
      {"refused-buffers", kOther, "The learner has the run's model, but lacks some of its buffers."},
      {"refused-parts", kOther, "The ranks of the island do not hold the whole model between them."},
      {"refused-memory", kOther, "The syncer has too little memory for the contributions of a round."},
      {"refused-stale-syncer", kOther, "The learner has trained weights that this syncer does not descend from, and keeps retrying."},
      // Files and orders
      {"storage-failed", kOther, "The state directory cannot be written."},
      {"storage-recovered", kOther, "The state directory is being written again."},
      {"storage-damaged", kOther, "Stored files are damaged, so the run continues from older ones."},
      {"storage-space", kOther, "The disk has less room than the state directory may need."},
      {"no-locks", kOther, "The file system has no locks, so nothing keeps a second syncer out of the state directory."},
      {"snapshot-unused", kRoutine, "The syncer continues its stored run instead of the snapshot that it was given."},
      {"snapshot-discarded", kRoutine, "A snapshot was begun and not collected."},
      {"event-log-failed", kOther, "Lines of the event log are lost."},
      {"capture-ended", kOther, "No more contributions are captured for a replay."},
      {"history-failed", kOther, "The history of the run's page cannot be read or kept."},
      {"order-refused", kOther, "The syncer has refused an order."},
      {"order-lapsed", kOther, "A stored order of `diloco ctl set` no longer holds."},
      // The launcher
      {"launch-running", kOther, "Another launch uses the same `--out`."},
      {"start-refused", kOther, "The launch cannot prepare its state directory or start its syncer."},
      {"learner-count", kOther, "The number of learners is not between `min_quorum` and `max_learners`."},
      {"cannot-join", kOther, "The run has no room for the site's learners, or they are training already."},
      {"no-preset", kOther, "The run has no preset, and the default settings train worse."},
      {"settings-changed", kOther, "The launch has other settings than the one that it continues."},
      {"loopback-proxy", kOther, "The nodes of a cluster may not reach a proxy at a loopback address."},
      {"volume-not-kept", kOther, "Deleting the run's manifests would delete its model."},
      {"files-not-kept", kOther, "A learner has no place for its ledger or its own files."},
      {"restarted", kOther, "A process has ended unexpectedly, and is started again."},
      {"keeps-failing", kOther, "A process of a trained run keeps failing, and is started again after longer pauses."},
      {"given-up", kOther, "A process has ended unexpectedly, and is not started again."},
      {"failed-before-training", kOther, "The script failed before any of its rounds was merged."},
      {"failed-after-training", kOther, "The script failed or was killed after its training, so its later work may be missing."},
      {"idle-after-training", kOther, "The script has finished training and is idle, and the launcher waits for it."},
      {"finished-earlier", kOther, "A learner is not started, because it finished in the launch that this one continues."},
      {"learner-unfinished", kOther, "The launch has ended without a learner that was given up."},
      {"too-few-learners", kOther, "Fewer than `min_quorum` learners are left."},
      {"nothing-merged", kOther, "The script has ended without any merged update."},
      {"syncer-lost", kOther, "A shard has used up its restarts."},
      {"waiting-for-syncer", kOther, "The launch cannot end safely until the syncer answers."},
      {"no-snapshot", kOther, "The launcher could not take a snapshot, and tries again later."},
      {"state-moved", kOther, "A shard has been restarted on another disk, because that of `--out` is full."},
      {"no-room-for-weights", kOther, "No disk takes the newest weights, so the syncer keeps them and waits."},
      {"weights-lost", kOther, "The syncer ended before its newest weights were known to be stored."},
      {"model-not-saved", kOther, "The newest model or state is not in `--out`."},
      {"model-not-fetched", kOther, "A joined site did not get the model from the syncer."},
      {"weights-not-kept", kQuality, "A joined site could not write its copy of the global weights."},
      {"copy-damaged", kQuality, "A site's newest copy of the weights or of a learner's state is damaged, so an older one is used."},
      {"copy-ahead", kQuality, "A joined site has kept newer weights than the syncer has."},
      {"awaiting-weights", kOther, "The first site has lost its state, and waits for the weights of another site."},
      {"take-over-refused", kOther, "The old syncer still answers, or this site has no weights to take the run over with."},
      {"site-without-model", kOther, "An invited site has not confirmed that it got the model."},
      // Machines and devices
      {"few-open-files", kOther, "The limit on open files leaves too little room for the learners' connections."},
      {"merge-on-host", kOther, "A round was merged on the CPU, because the merge device failed."},
      {"merge-device-lost", kOther, "The merge device keeps failing, so the shard exits for its launcher to restart it."},
      {"slow-device-path", kOther, "A learner moves or encodes its parameters in a slower way than its device could."},
      {"small-device-buffer", kOther, "Training waits, because the fragments of one step do not fit into the device buffer."},
      {"device-failed", kOther, "A learner's device failed during its last transfers."},
      {"replicas-not-split", kOther, "The option `split_replicas` has no effect on this island."},
      {"internal-error", kOther, "A bug in diloco has shown, and should be reported."},
  });
  return kCodes;
}

std::string coded(std::string_view code, std::string_view text) { return fmt::format("{} [{}]", text, code); }

CodedText split_code(std::string_view message) {
  const std::size_t at = message.rfind(" [");
  if (at == std::string_view::npos || !message.ends_with(']')) return {{}, message};
  const std::string_view code = message.substr(at + 2, message.size() - at - 3);
  if (std::ranges::count(codes_table(), code, &CodeInfo::name) == 0) return {{}, message};
  return {code, message.substr(0, at)};
}

std::string refusal_code(std::string_view reject_code) {
  std::string code = fmt::format("refused-{}", reject_code);
  std::ranges::replace(code, '_', '-');
  return code;
}

}  // namespace diloco
