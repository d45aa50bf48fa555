"""What always holds. The rules judge by the world's own facts, and not by what the machine believes."""

import signal
from collections import Counter

from diloco._launcher.core.events import GoBack
from diloco._launcher.core.view import lacking

from .ledger import samples_in

LONGEST_TICK_S = 8.0


class BrokenRuleError(AssertionError):
    pass


def check(holds, rule):
    if not holds:
        raise BrokenRuleError(rule)


def is_past_its_deadline(site):
    """After SIGTERM, a syncer that stays silent gets only the time that a scheduler would leave."""
    return site.world.now - site.heard_at > site.options.stop_s + site.options.save_s


def _insists(site):
    return len(site.signals) > 1 or site.has_given_up or is_past_its_deadline(site)


def _on_disk(syncer, index):
    return max(syncer.stored.get(index, 0), syncer.rescued.get(index, 0))


def shard_is_not_the_last_holder(site, shard):
    """A shard that moves stores its weights as it stops, and the learners have them too."""
    is_stored = (shard.steps or 0) <= _on_disk(site.syncer, shard.index)
    check(is_stored or _insists(site) or site.machine.moves_shards, "the last holder was ended")


def a_shard_merges_at_one_site(hosted):
    """It counts whether or not a learner reaches the host. Learners of an abandoned timeline are of no concern."""
    syncer = hosted.syncer
    if hosted.timeline == hosted.world.directory.timeline and not hosted.world.directory.has_lost_merges:
        check(
            syncer.marked.get(hosted.index) == hosted.assignment, "a host may merge a shard that is not marked as away"
        )
        check(hosted.index not in syncer.shards, "two sites may merge one shard")


def a_mark_stays_until_the_weights_are_back(syncer, assignment):
    shard = syncer.shards.get(assignment.shard)
    is_unchanged = shard and shard.steps and shard.began_with <= syncer.stored.get(assignment.shard)
    check(
        assignment in syncer.renewed or assignment not in syncer.leased or is_unchanged,
        "outdated weights were declared current",
    )


def a_copy_stands_in_only_for_the_last_syncs(site, index):
    check(site.answered.get(index, 0) - site.syncer.last_copy[index] <= 3, "an old copy has replaced a shard")


def outdated_files_are_not_copied(syncer, index):
    check(index not in syncer.marked, "a host has copied outdated weights")


def the_newest_files_are_kept(syncer, assignment):
    check(syncer.marked.get(assignment.shard) != assignment, "a host has removed weights that the first site lacks")


def learner_is_not_the_last_holder(site, learner):
    """Learners cannot write the weights, so this holds for those at the syncer's site that can still give them. A
    new run whose syncer is given up before any merge has shown counts as untrained."""
    shown = any(site.answered.values()) or any(site.syncer.stored.values())
    if not shown and len(site.syncer.shards) < site.syncer.count:
        return
    if not (site.joins or _insists(site) or learner.terminated) and learner.connected:
        weights = site.syncer.weights
        newer = any(steps > weights.get(index, 0) for index, steps in learner.held.items())
        check(not newer, "the last holder was ended")


def only_an_untrained_run_is_forgotten(world):
    check(not any(world.syncer.stored.values()), "a trained run was removed")


def the_shards_start_on_the_wanted_state(site):
    check(not site.copy, "the site's copy was not taken over")
    check(not site.syncer.rescued, "rescued weights were left behind")
    check((GoBack() in site.done) == site.found.wants_snapshot, "the run did not go back as asked")


def a_former_first_site_has_stepped_down(site):
    check(not site.was_first, "a joined site has the state of a first one")


def a_lost_run_does_not_begin_anew(world, learners):
    is_trained = any(any(steps.values()) for steps in (world.syncer.weights, *(one.held for one in learners)))
    check(is_trained or not world.directory.was_lost, "a run that lost its state began anew")
    world.directory.was_lost = False


def finished_learner_stays_finished(learner):
    check(learner.site.has_finished.get(learner.name) != learner.task, "a learner trained after it had finished")


def afterwork_is_spared(learner):
    site = learner.site
    check(not learner.done or site.signals or site.stop_asked or site.world.was_stopped, "a script was cut short")


def only_a_deadline_ends_a_learner_that_works(learner, is_killed):
    site = learner.site
    has_deadline = not site.options.patient or signal.SIGTERM in site.signals or _insists(site)
    check(has_deadline or not (is_killed and learner.is_busy), "a learner was killed while it worked")


def _is_only_preempted(world):
    is_quick = not (world.plan.step_s or world.plan.store_s or world.plan.pods or world.plan.copy_s > 1)
    return is_quick and [fault for fault, _ in world.happened] == ["machine_is_preempted"]


def a_preemption_needs_no_kill(site):
    check(not _is_only_preempted(site.world), "a preempted launch outlasted its grace")


def a_preemption_is_a_clean_stop(site):
    if site.killed_at and _is_only_preempted(site.world):
        # If the last steps spend the budget, the launch must report that the script has not reached its end.
        failures = [one for one in site.exit.failures if not (one.code == "files-not-kept" and site.exit.is_over)]
        check(not (failures or site.owed & site.world.ledger.destroyed.keys()), "a preemption lost work")


def success_means_a_current_model(site):
    syncer = site.syncer
    if site.exit.status:
        return
    if site.joins:
        check(site.model or not any(site.answered.values()), "status 0 without a model")
        check(not any((site.final or {}).values()) or site.model == site.final, "status 0 with an old model")
    elif any(syncer.stored.values()) or any(site.answered.values()):
        check(site.model == syncer.stored and not lacking(site.model, site.answered), "status 0 with an old model")


def the_model_has_every_sample_once(site):
    """Only a fault excuses a sample. tests/python/data/test_data_ledger.py bounds those, with the real syncer."""
    if site.joins or site.exit.status or not site.model:
        return
    ledger, parts = site.world.ledger, [Counter(samples_in(weights)) for weights in site.model.values()]
    # A step may have reached only one shard, if a link stays cut or its learner has stopped waiting for the other.
    learners = [one for other in site.world.sites for one in other.learners.values()]
    cut_off = [one.undelivered for one in learners if one.site.cut or one.has_given_up]
    lost = sum(map(Counter, cut_off), ledger.destroyed)
    for counts in parts:
        owed = ledger.delivered.union(*parts) - lost.keys()
        check(all(counts[sample] == 1 for sample in owed), "a sample is not in the model once")
        check(
            not site.exit.is_over or counts.total() + lost.total() >= site.syncer.budget,
            "the budget is not met",
        )
    ledger.saved_tokens = min(counts.total() for counts in parts)


def the_schedule_has_not_gone_back(learner, view):
    check(not view or view.tokens >= learner.world.ledger.saved_tokens, "the schedule has gone back")


def success_means_a_current_folder(site):
    check(site.exit.status or not site.new_model or site.folder == site.model, "status 0 with an old folder")


def a_site_without_the_model_is_named(site):
    for other in site.world.sites[1:] if not site.joins and site.model and not site.exit.status else ():
        check(
            other.model == site.model or site.exit.sites[other.name] is False, "a site without the model is not named"
        )


def a_waiting_site_gets_the_model(site):
    """The syncer waits five times --stop-s, but only 40 s for a silent site, and --max-restarts may end it for good."""
    most = site.options.max_restarts
    if most is not None and max(site.shard_deaths.values(), default=0) > most:
        return
    if site.joins or site.signals or site.exit.status or not site.model:
        return
    for other in site.world.sites[1:]:
        waits = (
            other.machine and other.began <= site.began and other.answered and not (other.signals or other.stop_asked)
        )
        waits = waits and other.name in site.heard_of and (site.syncer.budget or site.stop_asked)
        waits = waits and site.unreachable_s[other.name] < 5 * site.options.stop_s
        waits = waits and site.longest_cut_s[other.name] < 40 - LONGEST_TICK_S
        check(not waits or other.model == site.model, "a waiting site did not get the model")


def no_passing_error_ends_a_trained_run(site):
    """Without a budget, errors in training always count."""
    codes = {failure.code for failure in site.exit.failures}
    if not site.joins and site.had_trained and site.options.max_restarts is None and not site.has_given_up:
        fatal = {"failed-before-training", "syncer-lost", "no-answer"}
        fatal |= {"too-few-learners", "learner-unfinished"} if site.syncer.budget else set()
        check(not codes & fatal, "a passing error ended a trained run")


def an_untrained_start_leaves_no_run(site):
    stored = site.syncer.stored
    untrained = not (site.joins or any(stored.values()) or site.world.merged_at > site.began or site.syncer.rescued)
    check(not (untrained and stored), "an untrained run was left behind")


def no_process_is_left(site):
    left = (site.learners and not site.in_pod) or site.shard_processes or site.fetch is not None
    check(not (left or site.pending), "a process outlives its launcher")


AT_EXIT = [
    a_preemption_is_a_clean_stop,
    success_means_a_current_model,
    the_model_has_every_sample_once,
    success_means_a_current_folder,
    a_site_without_the_model_is_named,
    a_waiting_site_gets_the_model,
    no_passing_error_ends_a_trained_run,
    an_untrained_start_leaves_no_run,
    no_process_is_left,
]
