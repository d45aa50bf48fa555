#include "diloco/base/codes.h"

#include <fmt/format.h>

#include <algorithm>
#include <array>

namespace diloco {

std::span<const CodeInfo> codes_table() {
  using enum CodeKind;
  static constexpr auto kCodes = std::to_array<CodeInfo>({
      // Merging
      {"contribution-refused", kQuality, "A learner's update was not finite, far too large or otherwise unusable, and was not merged.",
       "The learner takes the global weights again by itself. If it recurs, lower the learning rate, and check that learner's data and "
       "hardware."},
      {"update-not-finite", kQuality, "A learner's update holds NaN or Inf, so it takes the global weights again.",
       "Look at the loss in that learner's log. If it recurs, lower the learning rate or warm it up for longer."},
      {"outlier", kQuality, "A learner's updates are far larger than those of the others, or its loss is far from theirs.",
       "Compare that learner's loss and learning rate with the others', and check its tokenizer, data and hardware. `diloco ctl run1 drain "
       "ID` takes it out of the run."},
      {"outer-step-diverges", kQuality, "The outer step on a tensor keeps overshooting.",
       "Watch the held-out loss. If it rises, stop the run and continue it with the `--setting` that the message names, from [an earlier "
       "snapshot](../guides/stages.md#go-back-after-a-divergence) if there is one. Repeat that flag in every later launch."},
      {"outer-settings", kQuality, "The settings of the outer optimizer are known to train badly.",
       "Change the settings that the message names, or begin a new run without them. A stored run cannot change its "
       "`outer_optimizer`."},
      {"unmatched-merge-rule", kQuality, "A rule of `merge_overrides` matches no parameter.",
       "Compare the rule with the names of `model.named_parameters()`, and separate several rules by semicolons."},
      {"learning-rates-differ", kQuality, "Learners train with very different learning rates.",
       "Give all sites the same arguments. With `--max-tokens`, `diloco.ProgressLR` gives all learners one schedule."},
      {"preset-choice", kOther, "The preset has fitted a setting to the run.",
       "No action is needed. `--setting fit=false` keeps the preset's fixed values, also in later launches, until you give `fit=true`."},
      {"inner-scale", kOther, "The preset scales the inner optimizer's step, or has to leave an optimizer alone.",
       "No action is needed. [Optimizers](optimizers.md#the-scaled-inner-step) lists those that can be scaled. `--setting "
       "scale_inner=false` keeps the script's values, also in later launches, until you give `scale_inner=true`."},
      {"syncer-waits", kRoutine, "Something keeps the syncer from making outer steps.",
       "Look the reason up under [Nothing is merged](#nothing-is-merged)."},
      {"slow-merge", kOther, "Merging takes longer than the sync interval.",
       "Stop the run, and launch it with a larger `sync_every`, more `--merge-threads` or `--merge-device cuda`. `--setting merge=rda` "
       "costs far less, and gives a worse model."},
      {"slow-sync", kOther, "The links make the sync interval longer than `sync_every`.",
       "Training goes on at the longer interval. [Size a run](../guides/sizing.md#bandwidth) shows which link would shorten it."},
      {"learner-late", kOther, "A learner keeps missing rounds.", "Its work is merged later and counts less. Give it a faster link."},
      {"upload-dropped", kOther, "An island's upload was given up before all of its parts had come.",
       "A single one does no harm, because the work is asked for again. If it recurs, check the links of that island's hosts."},
      {"work-keeps-dropping", kQuality, "Updates were lost so often that the run no longer trains their samples or tokens again.",
       "`diloco audit run1` gives the causes. Look for samples that make the loss infinite, and for a learner with a poor link or frequent "
       "restarts."},
      {"work-dropped", kQuality, "Local work that was not merged is dropped.",
       "The global weights are intact, and no action is needed if that work has been merged since, or if the run has [trained its samples "
       "again](faults.md#work-that-is-written-off). Otherwise load checkpoints with the same learner id and ranks while the syncer is "
       "running, and give `diloco ctl run1 resume` before you stop a paused run."},
      // Weights
      {"progress-lost", kQuality, "The syncer continues from older weights than the run once had.",
       "If a snapshot or another site has newer weights, [go back](../guides/stages.md#go-back-after-a-divergence) to it or [take the run "
       "over](../guides/recovery.md#take-the-run-over). After a crash of the syncer, let running learners reconnect before you start new "
       "ones."},
      {"weights-differ", kQuality, "Learners hold different weights under one version.",
       "The run has had two syncers at once. Stop the second one, whose merges are lost."},
      {"anchor-damaged", kQuality, "A learner's copy of the global weights has changed in its memory.",
       "Test the memory of that learner's machine, and evaluate the model."},
      {"shard-untrained", kQuality, "One shard has no trained weights, while another has.",
       "Stop the run, and start that shard with its state directory, or [go back](../guides/stages.md#go-back-after-a-divergence) to a "
       "snapshot."},
      {"first-weights-unusable", kOther, "The weights that the syncer was to begin with are not finite, so it takes others.",
       "If the message names a learner, check how that learner initialises or loads its model."},
      {"first-weights-idle", kQuality, "The run began with the weights of a bare learner that has not trained.",
       "If that learner only evaluates, begin a new run, and start it after a learner that trains."},
      {"first-weights-replaced", kQuality, "The weights of a learner that has not trained have given way to those of one that will.",
       "If those weights were meant to seed the run, load them in the training script and begin a new run."},
      {"run-begins-anew", kOther, "The first learner left before its weights had arrived, and the next one has another model.",
       "No action is needed if you have changed the model on purpose."},
      {"new-epoch", kOther, "The syncer has raised its epoch, which is normal after a restart.", "No action is needed."},
      {"no-global-weights", kQuality, "A learner uses its own weights, because the global ones have not arrived.",
       "A learner that trains joins when they arrive. For one that only evaluates, raise `join_timeout_s`."},
      {"weights-loaded-late", kQuality, "Weights were loaded into a model that had already joined a run.",
       "Load the model before the training loop and before `recover()`. To take a whole run back, [use a "
       "snapshot](../guides/stages.md#go-back-after-a-divergence)."},
      {"weights-swapped", kQuality, "Parameters were changed between two steps.",
       "Put the trained weights back before the next step. To change weights as part of training, do so in a step post hook of the inner "
       "optimizer."},
      {"optimizer-copies", kQuality, "The inner optimizer has copies of the initial weights that receive no adoptions.",
       "If the copies must keep the initial values, set them again after wrapping the optimizer and making one step."},
      {"replicas-differ", kQuality, "The ranks of an island start with different copies of the weights.",
       "Build the model with the same seed on all ranks, or wrap it in DDP before you wrap the optimizer. Independent workers need "
       "`island=False`, and [pipeline stages](../guides/islands.md#tensor-parallelism-and-pipelines) must keep the names of the whole "
       "model."},
      // The model and the script
      {"parameters-local", kQuality, "Some parameters are trained by one learner alone.",
       "Give the optimizer all trainable parameters, and add or unfreeze the same ones on every learner. If the run began without them, "
       "add them with `add_param_group()` after you wrap the optimizer."},
      {"parameters-missing", kQuality, "A learner lacks parameters that were added to the run.",
       "[Add the same parameters](learners.md#added-parameters) in that learner's script."},
      {"growth-refused", kQuality, "The syncer has too little memory for the parameters that learners have added.",
       "Stop the run, and launch it with a larger `payload_memory_bytes`."},
      {"buffers-local", kQuality, "Some buffers are not synchronised.",
       "Create all buffers before you wrap the optimizer, pass the whole module, and begin a new run if this one began without them. Name "
       "a buffer in `local_buffers` if it should stay local."},
      {"unmatched-local-buffer", kQuality, "A name in `local_buffers` matches no buffer.",
       "Compare it with the names of `model.named_buffers()`."},
      {"large-buffers", kOther, "Buffers make up much of every sync.",
       "Register those that training does not change with `persistent=False`, or name them in `local_buffers`. Both need a new run, "
       "because a run keeps the buffers that it began with."},
      {"less-precision", kQuality, "A parameter is synchronised with less precision than it has.",
       "No action is needed unless the model depends on more than 32 bits."},
      {"no-model-folder", kOther, "The model cannot be written in the form that its framework loads.",
       "The trained weights are still in `model.safetensors`. [The model's folder](launcher.md#the-models-folder) lists the causes."},
      {"export-names", kQuality, "The export will not match the model's `state_dict()`.",
       "For a file that loads strictly, save `optimizer.learner.global_state_dict()` in the script."},
      {"tokens-not-counted", kQuality, "Steps or samples are counted in place of tokens.",
       "Call `optimizer.add_tokens()` for every batch. In a Trainer, set the model's `main_input_name`."},
      {"tokens-rising", kQuality, "A learner counts more tokens at every step, as a running total does, or far more than any step before.",
       "Unless the batches really grow, pass only the tokens of the present batch to `add_tokens()`."},
      {"no-budget", kQuality, "The run has no token budget, or a learner does not know it yet.",
       "Launch the first site with `--max-tokens`. A learner that may start before its syncer also needs `DILOCO_MAX_TOKENS`."},
      {"argument-replaced", kRoutine, "The launcher has replaced an argument of the script.", "No action is needed."},
      {"figure-dropped", kOther, "A figure that the script has reported is not shown.",
       "Keep to the [limits of figures](status.md#figures), and report before the learner closes."},
      {"figure-not-finite", kOther, "A figure that the script has reported is NaN or Inf.",
       "Check that the evaluation has data. If the training loss has risen too, [go "
       "back](../guides/stages.md#go-back-after-a-divergence)."},
      // Data
      {"same-data", kQuality, "Learners seem to train on the same batches.",
       "Give each learner [its own data](../guides/data.md). If they have that, the updates of 16-bit weights may all round to zero, so "
       "train with master weights."},
      {"shares-overlap", kQuality, "The learners' shares of the data may overlap.",
       "Use a `ShareLoader` with `diloco.data.share()`, and keep `--learners` unchanged. With `share=\"lease\"` their number may change."},
      {"few-files", kQuality, "A leased stream has so few files that some ranks begin the next epoch long before others end this one.",
       "Store the data in [about 20 files for each rank](datasets.md#streams-with-leases) of the run."},
      {"refused-data", kOther, "The learner's dataset is not the one that the run leases under that name.",
       "Give all sites the same files, tokenizer and seed. If a site has other data by design, give its loader another `name=`, and if the "
       "difference does not matter, give all loaders one `identity=`. To change the run's data, begin [another "
       "stage](../guides/stages.md)."},
      {"no-lease", kQuality, "A learner chooses samples itself, because it has no lease.",
       "It gets one when the syncer answers again. Until then some samples may be trained on twice."},
      {"data-position", kQuality, "The exact position in the data is not restored, so samples may be repeated or skipped.",
       "Call `optimizer.recover(data=loader)` on all ranks before the loop. [Datasets](datasets.md) says what each kind repeats after a "
       "restart."},
      {"uneven-ranks", kQuality, "The ranks of an island drop or repeat samples.",
       "If the dataset divides itself by rank, pass `per_rank=True`, and if it shuffles, give all ranks one seed. Random augmentation also "
       "causes this warning, and does no harm."},
      {"slow-reading", kOther, "The dataset is read more often, or by fewer workers, than it could be.",
       "If reading slows your steps, change what the message names. Most streams need [more files](../guides/data.md#streams), and no "
       "`skip()` or `take()`."},
      // Recovery
      {"epochs-missed", kQuality, "The run has finished epochs that the script of a site's first learner has not evaluated.",
       "If you need the best epoch, compare the evaluations in the other learners' logs. Their files are below `run1/learners/ID`."},
      {"stopped-within-sync", kQuality, "A script's own loop has stopped early after a plateau that was shorter than a sync.",
       "Begin a new run with more patience, or with a `sync_every` below the steps that a learner makes between two evaluations."},
      {"schedule-restarts", kQuality, "A learning rate schedule begins again on trained weights.",
       "Write the loop with [`optimizer.steps()`](../guides/training.md). Without the launcher, a Trainer needs `recover=True`."},
      {"script-changed", kOther, "The script has other settings, constants, frozen weights or data than before, and they take effect.",
       "No action is needed if you meant to begin [another stage](../guides/stages.md)."},
      {"no-donor", kQuality, "No other learner gave its optimizer state, so this one's is older or fresh.",
       "Training goes on, and the loss may rise briefly. Without the launcher, pass the newest snapshot to `recover()` as `snapshot=`."},
      {"donor-failed", kOther, "A transfer of optimizer state between two learners has failed.",
       "The learner asks the next donor. If all fail, look for the reason in a donor's log."},
      {"state-arriving", kRoutine, "A learner is still receiving optimizer state.", "Wait for the transfer to end."},
      {"long-wait", kRoutine, "A learner or a download has been waiting for more than ten seconds.",
       "No action is needed while it [makes progress](timeouts.md#waits-that-follow-progress)."},
      {"state-not-restored", kQuality, "A part of a learner's stored or recovered state is not used.",
       "That part starts fresh. If the script calls `recover()`, give it the same objects under the same names at every start. For an "
       "unchanged loop, see [what a restart restores](unchanged.md#a-loop-after-a-restart)."},
      {"state-not-kept", kQuality,
       "A learner's optimizer state or its loop's variables are missing from a snapshot or from the next start.",
       "The weights are not affected. If the message names a variable, keep [only plain values](unchanged.md#a-loop-after-a-restart) in "
       "it. Otherwise check the room on the disk, and that learner's log."},
      {"steps-differ", kOther, "The ranks of a collective run continue from different steps.",
       "Load the checkpoint of the same step on all ranks."},
      {"learners-missing", kQuality, "Learners of the snapshot that the run began from have not joined.",
       "Start them with their earlier ids, unless you meant to go on with fewer."},
      // Leaving
      {"left-on-request", kRoutine, "A learner has left the run because it was asked to.", "No action is needed."},
      {"over-budget", kRoutine, "A learner keeps training although the budget is spent.",
       "Leave the loop when `optimizer.finished` is true, and call `close(finish=True)`."},
      {"run-ended-first", kRoutine, "The run ended before a learner had delivered its last steps.",
       "Call `close(finish=True)` directly after the loop, and evaluate afterwards."},
      {"finished-late", kOther, "The run or a script ended without the last work of a learner.",
       "Use the model that the launcher writes. If the script makes its own learner, call `close(finish=True)` directly after the loop."},
      {"work-not-delivered", kQuality, "A learner leaves without having delivered all of its work.",
       "The weights lack its last steps. If you have set the launch's `--stop-s`, or the `flush_s` of `close()` or "
       "`leave_on_sigterm()`, raise it."},
      {"weights-not-final", kQuality, "A learner ends without the last global weights.",
       "Take the model from the launcher or from `diloco export`. In collective mode, save the learner's `anchor_state_dict()`."},
      {"trains-alone", kOther, "An unchanged script trains more than once, and only its first training belongs to the run.",
       "The results are complete, but the later trainings use only one learner. To speed them up too, launch each as a run of its own."},
      {"never-joined", kQuality, "A script has trained without ever having reached the syncer.",
       "If the script wraps its optimizer in `diloco.DiLoCoOptimizer`, see [No syncer answers](#no-syncer-answers). Otherwise wrap it, or "
       "launch [a supported script](../guides/trainer.md) with `--trainer`."},
      {"error-at-exit", kOther, "An error occurred while a learner was ending.",
       "Correct the error in that learner's log. If it arose while closing at exit, close the learner yourself before the script ends."},
      // Connections
      {"syncer-away", kRoutine, "A learner has no connection to a shard, and keeps retrying.",
       "If it lasts, see [No syncer answers](#no-syncer-answers)."},
      {"syncer-back", kRoutine, "A learner is connected to a shard again.", "No action is needed."},
      {"learner-waits", kRoutine, "A learner waits for one of its ranks, or in lockstep for the others.",
       "Check that all ranks create the optimizer. In lockstep, `diloco status` says which learner is missing."},
      {"part-disconnected", kRoutine, "A rank of an island has lost its own connection to a shard.",
       "It reconnects by itself. If it recurs, check that every host of the island reaches the syncer."},
      {"protocol-violation", kOther, "A shard sent something that the protocol does not allow.",
       "Install the same version everywhere, and report it if it recurs."},
      {"no-answer", kOther, "No syncer answers at the address.", "See [No syncer answers](#no-syncer-answers)."},
      {"key-not-admitted", kOther, "The caller has no key that is on the syncer's allow-list.",
       "Give commands the run's directory in place of its address. A site that was revoked needs a new invitation."},
      {"other-run", kOther, "The syncer at the address has another key than the expected one, or uses none.",
       "Check the address, and ask the first site for a new invitation."},
      {"other-history", kOther, "The syncer's weights do not continue the trained ones that a joined site has.",
       "To go on from this site's weights, [take the run over](../guides/recovery.md#take-the-run-over). To join the restarted run, choose "
       "another `--out`."},
      {"other-protocol", kOther, "The syncer at the address speaks another version of the protocol.",
       "Compare `diloco --version` on both machines, and install the same version."},
      {"other-timeline", kOther,
       "A learner is kept out, because it started before the run went back to a snapshot, or was not told the run's timeline.",
       "Its launcher restarts it. One that you start by hand needs the variable that the message names."},
      {"key-trouble", kOther, "The syncer has rejected a connection for its keys, or cannot use the changed allow-list.",
       "No action is needed for a revoked site. Otherwise check the [keys](by-hand.md#keys) and the allow-list."},
      {"port-in-use", kOther, "Another program listens on the syncer's port.", "Choose another port, or port 0 to have a free one chosen."},
      {"loopback-name", kOther, "The syncer's host name leads to an address that other machines cannot reach.",
       "Give an IP address of the machine in place of its name. The syncer then needs [keys](by-hand.md#keys)."},
      // Refusals of a learner
      {"refused-protocol", kOther, "The learner and the syncer speak different versions of the protocol.",
       "Compare `diloco --version` on both machines, and install the same version."},
      {"refused-malformed", kOther, "A message between the learner and the syncer could not be used.",
       "Make sure that only one syncer is behind the address, and start the learner again."},
      {"refused-role", kOther, "The peer did not introduce itself as a learner.",
       "Connect with diloco's own learner, or follow [the protocol](protocol.md)."},
      {"refused-shard", kOther, "The learner's addresses are not those of one run's shards in order.",
       "List every shard once, in the order of their `--shard`."},
      {"refused-key", kOther, "The learner's keys do not fit the syncer or the learner's id.",
       "Use the learner id that the allow-list names for this key, and the syncer's present public key. If the allow-list lacks the key, "
       "add the learner's `.public` file to it."},
      {"refused-run-id", kOther, "The learner belongs to a run with another `run_id`.", "Check the address and `run_id`."},
      {"refused-settings", kOther, "The learner needs other settings than the run has.",
       "Remove that setting from the script and its environment, because learners get it from the syncer. An island that sends parts of "
       "the model needs a run without `error_feedback`."},
      {"refused-codec", kOther, "The learner does not know a codec of the run.", "Install the same version everywhere."},
      {"refused-learner-id", kOther, "The learner's incarnation belongs to another id.", "Start the learner again."},
      {"refused-duplicate-id", kOther, "A live learner has the same id.",
       "End the other process, or choose another id. Each site needs an invitation of its own."},
      {"refused-superseded", kOther, "The run has given up this process of the learner, so it must start again.",
       "Start it again, unless a newer process has its id already."},
      {"refused-ejected", kOther, "The learner was ejected for unusable updates or weights.",
       "Find the cause in its log, and start it again, or [go back](../guides/stages.md#go-back-after-a-divergence) if the global weights "
       "have diverged. `diloco ctl run1 readmit ID` ends the wait of `readmit_after_s`."},
      {"refused-tokens", kOther, "The learner has counted more tokens for a step than is plausible.",
       "Pass only the tokens of the present batch to `add_tokens()`. If steps really are that large, set `max_tokens_per_step`."},
      {"refused-full", kOther, "The run has no room for another learner.",
       "Let a learner leave, or launch the first site with a larger `max_learners`."},
      {"refused-layout", kOther, "The learner has another model than the run.",
       "Give all sites the same model with the same frozen parameters. To train another model, choose another `--out`."},
      {"refused-buffers", kOther, "The learner has the run's model, but lacks some of its buffers.",
       "Pass the whole module to the optimizer on every learner, with the same `local_buffers`."},
      {"refused-frozen", kOther, "The learner's frozen tensors or constant buffers have other values than those of the run.",
       "Give every site the same script and base model, and set a seed before you build a model whose frozen tensors are random."},
      {"refused-parameters", kOther, "The script trains tensors that the run cannot synchronise, so its model would lack their training.",
       "Change what the message names. [Added parameters](learners.md#added-parameters) and [frozen "
       "tensors](learners.md#frozen-tensors) have the rules."},
      {"refused-loop", kOther, "The script's loop cannot be divided among the learners, so its model would be wrong.",
       "Write the loop with [`optimizer.steps()` or `optimizer.epochs()`](../guides/training.md), or change the line that the message "
       "names. [Refused scripts](#refused-scripts) lists the cases."},
      {"refused-batches", kOther, "Launched learners train on the same batches, so together they would learn no more than one.",
       "Write the loop with [`optimizer.steps()` or `optimizer.epochs()`](../guides/training.md), or give each learner [its own "
       "data](../guides/data.md) in another way."},
      {"refused-loss", kQuality, "The learner's loss has stayed several times that of most others, so it has been taken out of the run.",
       "Check its tokenizer and files. If its data or the scale of its loss differ by design, give `diloco ctl run1 set outliers=warn`. "
       "Then give `diloco ctl run1 readmit ID`, and start it again."},
      {"refused-parts", kOther, "The ranks of the island do not hold the whole model between them.",
       "Pass a process group that has all ranks of the [island](../guides/islands.md)."},
      {"refused-memory", kOther, "The syncer has too little memory for the contributions of a round.",
       "Launch with a larger `payload_memory_bytes`, or begin a new run with a larger `num_fragments`."},
      {"refused-stale-syncer", kOther, "The learner has trained weights that this syncer does not descend from, and keeps retrying.",
       "Start the syncer with the run's state directory. To give the trained weights up, restart the learner instead."},
      // Files and orders
      {"storage-failed", kOther, "The state directory cannot be written.",
       "Make room or repair the disk, and keep the syncer running meanwhile."},
      {"storage-recovered", kOther, "The state directory is being written again.", "No action is needed."},
      {"storage-damaged", kOther, "Stored files are damaged, so the run continues from older ones.",
       "Check the disk. If a snapshot is newer than the intact files, [go back](../guides/stages.md#go-back-after-a-divergence) to it."},
      {"storage-space", kOther, "The disk has less room than the state directory may need.", "Make room, or lower `keep_versions`."},
      {"no-locks", kOther, "The file system has no locks, so nothing keeps a second syncer out of the state directory.",
       "Make sure that you never start two launches with the same `--out`."},
      {"snapshot-unused", kRoutine, "The syncer continues its stored run instead of the snapshot that it was given.",
       "To go back, give the syncer an empty state directory, or let [the launcher](../guides/stages.md#go-back-after-a-divergence) do "
       "it."},
      {"snapshot-discarded", kRoutine, "A snapshot was begun and not collected.", "Take the snapshot again."},
      {"event-log-failed", kOther, "Lines of the event log are lost.",
       "Make room on the disk. The weights are not affected, but `diloco audit` will fail for this run."},
      {"capture-ended", kOther, "No more contributions are captured for a replay.",
       "The run continues, and can be replayed up to here. Give the next capture more room."},
      {"history-failed", kOther, "The history of the run's page cannot be read or kept.",
       "Make room on the disk. Only the page's curves and the report are affected."},
      {"order-refused", kOther, "The syncer has refused a control command.",
       "Give [control commands](../guides/operate.md#control-it) at the first site, and change only settings that are marked as live."},
      {"order-lapsed", kOther, "A value that `diloco ctl set` had stored no longer holds.",
       "Repeat the command if you still want that value."},
      // The launcher
      {"launch-running", kOther, "Another launch uses the same `--out`.", "Stop it with `diloco stop`, or choose another `--out`."},
      {"start-refused", kOther, "The launch may not use its `--out`, or cannot prepare its state or start its syncer.",
       "Correct what the message names, and repeat the command."},
      {"learner-count", kOther, "The number of learners is not between `min_quorum` and `max_learners`.",
       "Change `--learners`, or that setting."},
      {"cannot-join", kOther,
       "The run has no room for the site's learners, they are training already, or the syncer has lost the trained weights.",
       "Stop this site's earlier launch, or have the first site launched again with a larger `max_learners`. If the weights are lost, "
       "[take the run over](../guides/recovery.md#take-the-run-over)."},
      {"settings-changed", kOther, "The launch has other settings than the one that it continues.",
       "If you forgot an option, stop the run and launch it again with that option."},
      {"short-job", kOther, "A Slurm job's time limit leaves little or no time for training.",
       "Raise `--time` in `--sbatch`, or lower `--stop-s` and `--save-s`."},
      {"short-stop", kOther, "A stop would probably take longer than its deadline allows.",
       "Launch with the `--stop-s` and `--save-s` that the warning names."},
      {"stop-cut-short", kQuality, "A learner was ended before it had delivered its work and stored its optimizer state.",
       "It continues with the state of a donor or an older one. Leave out `--stop-s` or raise it, and prefer `diloco stop` to SIGTERM."},
      {"loopback-proxy", kOther, "The nodes of a cluster may not reach a proxy at a loopback address.",
       "Unless the proxy runs on every node, let it listen on an address that the nodes reach, and give that address to `--proxy`."},
      {"proxy-refused", kOther, "The proxy refuses the site's password, or a connection to the syncer's address.",
       "Check the user in `--proxy` and `DILOCO_PROXY_PASSWORD`. If the proxy allows only port 443, let the first site listen there."},
      {"secret-exposed", kOther, "Other users could read a secret key or a password.",
       "If you do not trust them, change the password, or [replace the keys](sites.md#lost-or-leaked-keys)."},
      {"keys-missing", kOther, "The run's secret keys were kept outside its directory, and this machine lacks them.",
       "Restore your backup of them, or [replace the keys](sites.md#lost-or-leaked-keys)."},
      {"files-not-kept", kOther, "A learner has no place for its files, or the script's folders lack its last ones.",
       "If the message names a folder with the script's files, copy them from there. Otherwise make room in `--out` and make it writable "
       "on every node."},
      {"restarted", kOther, "A process has ended unexpectedly, and is started again.", "Read the end of its log in `run1/logs/`."},
      {"keeps-failing", kOther, "A process of a trained run keeps failing, and is started again after longer pauses.",
       "Correct the error that the launcher shows. The next restart runs the corrected script."},
      {"given-up", kOther, "A process has ended unexpectedly, and is not started again.",
       "Correct the error at the end of its log. Launch the run again, unless it has finished training."},
      {"failed-before-training", kOther, "The script failed before any of its rounds was merged.",
       "Correct the error that the launcher shows, and repeat the command."},
      {"failed-after-training", kOther, "The script failed or was killed after its training, so its later work may be missing.",
       "The model is saved. Under `--trainer`, the same command at the first site runs the end of the script again. Otherwise repeat the "
       "script's evaluation or upload from that model. If the learner's log says that the syncer was away, repeat the command."},
      {"idle-after-training", kOther, "The script has finished training and is idle, and the launcher waits for it.",
       "Wait if it is uploading, and press Ctrl-C if it hangs. The launcher ends it after 12 times `--hang-s`."},
      {"finished-earlier", kOther, "A learner is not started, because it finished in the launch that this one continues.",
       "To let it train again, remove `run1/endings` and launch again."},
      {"learner-unfinished", kOther, "The launch has ended without a learner that it no longer restarted.",
       "Correct the error at the end of its log, and launch the run again."},
      {"too-few-learners", kOther, "Fewer than `min_quorum` learners are left.",
       "Correct the learners' errors or lower `min_quorum`, and launch the run again."},
      {"nothing-merged", kOther, "The script has ended without any merged update.",
       "Step a `diloco.DiLoCoOptimizer`, and end the script with `close(finish=True)`."},
      {"syncer-lost", kOther, "A shard has used up its restarts, or the launcher has waited too long for it.",
       "Read the end of the syncer's log, and launch the run again."},
      {"waiting-for-syncer", kOther, "The launch cannot end safely until the syncer answers.",
       "Wait, and check the syncer's machine. Pressing Ctrl-C twice or a second SIGTERM gives the newest weights up."},
      {"no-snapshot", kOther, "The launcher could not take a snapshot, and tries again later.",
       "Check the room on the disk. `diloco snapshot run1 FOLDER` can write one elsewhere."},
      {"state-moved", kOther, "A shard has stored its weights on another disk, because that of `--out` is full.",
       "Make room. At the first site, also stop the run and launch it again."},
      {"does-not-fit", kOther, "The run is expected to need more memory or disk than this site has.",
       "Stop it, and launch it with more of that or with fewer learners. [Size a run](../guides/sizing.md#memory-and-disk) has the "
       "figures."},
      {"no-room-for-weights", kOther, "No disk takes the newest weights, so the syncer keeps them and waits.",
       "Make room, or copy the weights to another disk with the command in the message."},
      {"weights-lost", kOther, "The syncer ended before its newest weights were known to be stored.",
       "Launch the run again, which continues from the stored weights."},
      {"shard-behind", kOther, "A shard has missed more than 5 % of the budget, because it was away when training ended.",
       "Train on with a larger `--max-tokens`."},
      {"model-not-saved", kOther, "The newest model or state is not in `--out`.",
       "Make room, and give the command that the message names."},
      {"model-not-fetched", kOther, "A joined site did not get the model from the syncer.",
       "Repeat the command while the first site's launch is running, or copy the model from there."},
      {"weights-not-kept", kQuality, "A joined site could not write its copy of the global weights.",
       "Make room in this site's `--out`. Until then, prefer another site for a take-over."},
      {"copy-damaged", kQuality, "A site's newest copy of the weights or of a learner's state is damaged, so an older one is used.",
       "Check this site's disk, and prefer another site for a take-over."},
      {"copy-ahead", kQuality, "A joined site has kept newer weights than the syncer has.",
       "Let the run train those steps again, or stop the first site and [take the run over](../guides/recovery.md#take-the-run-over) "
       "here."},
      {"may-not-host", kOther, "A site has joined with `--listen`, and has no consent to host shards.",
       "At the first site, give `diloco invite --may-host run1 SITE`. The site trains meanwhile, and need not be launched again."},
      {"cannot-host", kOther, "A site could not copy or start a shard, so the first site keeps it.",
       "The message has the cause. Check the site's free disk, and that no other program uses the ports of its `--listen`."},
      {"shard-taken-back", kOther, "The host of a shard has vanished or was revoked, or some site cannot reach it.",
       "The run goes on by itself. If the host is alive, open its ports to all sites. It is tried again after ten minutes, and then "
       "less and less often."},
      {"shard-stranded", kOther, "A site has ended with the newest weights of a shard, and no learner is left that has them.",
       "Repeat the launch commands of the first site and of that one. If that site is lost, [go "
       "back](../guides/stages.md#go-back-after-a-divergence) to a snapshot, or [take the run "
       "over](../guides/recovery.md#take-the-run-over) at a third site."},
      {"awaiting-weights", kOther, "The first site has lost its state, and waits for the weights of another site.",
       "If no other site is still training, stop this launch and [take the run over](../guides/recovery.md#take-the-run-over) at one of "
       "them. To begin anew, remove `run1/keys/timeline` and launch again."},
      {"take-over-refused", kOther, "The old syncer still answers, or this site has no weights to take the run over with.",
       "Give `diloco stop` at the first site if that is alive, and take the run over at a site that has trained."},
      {"site-without-model", kOther, "An invited site has not confirmed that it got the model.",
       "Copy the model there, or repeat the launch command at the first site and then at that one."},
      // Machines and devices
      {"few-open-files", kOther, "The limit on open files leaves too little room for the learners' connections.",
       "Raise the limit with the `ulimit -n` that the message names, or lower `max_learners`."},
      {"merge-on-host", kOther, "A round was merged on the CPU, because the merge device failed.",
       "The merge is only slower. If it recurs, check the device and its free memory."},
      {"gpu-returned", kOther, "The syncer has given back a GPU that it had borrowed, and merges on the CPU for the rest of this launch.",
       "If the merge then bounds the sync interval, give the syncer more `--merge-threads`, or a GPU of its own with `--merge-device "
       "cuda`."},
      {"site-idle", kOther, "For several syncs, less than a quarter of a site's time has gone into work that was merged.",
       "The message says [where the time went](launcher.md#what-the-run-gained), and what would help. If nothing does, `diloco stop` at a "
       "joined site takes it out of the run."},
      {"merge-device-lost", kOther, "The merge device keeps failing, so the shard exits for its launcher to restart it.",
       "If it recurs, check the device, or launch without `--merge-device`."},
      {"no-cuda-kernels", kOther, "The launch uses GPUs, and diloco was built without its CUDA kernels.",
       "[Install nvcc](../guides/install.md#install-nvcc-if-you-have-gpus), and build diloco again with the command in the warning."},
      {"gpus-unused", kOther, "A learner does not train on the GPUs that the launcher has given it.",
       "If torch cannot use them, install [a driver that suits its CUDA](../guides/install.md#the-driver), or a torch that suits the "
       "driver. Otherwise let the script choose the device `cuda`. To train on the CPU, launch with `--gpus 0`."},
      {"slow-device-path", kOther, "A learner moves or encodes its parameters in a slower way than its device could.",
       "[Install diloco with its CUDA kernels](../guides/install.md), and move the model to its device before you wrap the optimizer. The "
       "kernels are not used with `device_kernels=False`. If the message says that memory cannot be pinned, give the job more host "
       "memory."},
      {"small-device-buffer", kOther, "Training waits, because the fragments of one step do not fit into the device buffer.",
       "Raise `DILOCO_DEVICE_BUFFER_BYTES` in the learners' environment, or begin a new run with a larger `num_fragments`."},
      {"device-failed", kOther, "A learner's device failed during its last transfers.",
       "Only that learner's last steps are lost. Check the device before you use it again."},
      {"replicas-not-split", kOther, "The option `split_replicas` has no effect on this island.",
       "Leave the option out, unless the ranks of one host hold equal copies of the whole model."},
      {"internal-error", kOther, "The run has hit a bug in diloco.", "Report it with the log and the output of `diloco --version`."},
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
