"""What can happen to a run. Each gets a site, and a number from 0 to 3 that chooses a victim or a duration."""

import signal

from diloco._launcher.core.events import FETCH, Outcome

FAULTS, HOST_FAULTS = {}, {}
_SECONDS = (2, 15, 70, 400)
_GRACE_S = 30


def fault(function):
    FAULTS[function.__name__] = function
    return function


def host_fault(function):
    """Only scenarios with hosts draw these."""
    HOST_FAULTS[function.__name__] = function
    return function


def _one_of(things, size):
    return [list(things)[size % len(things)]] if things else []


@fault
def answers_are_lost(site, size):
    site.world.losses["answers", site.name] += 1 + size


@fault
def orders_are_lost(site, size):
    site.world.losses["orders", site.name] += 1 + size


@fault
def shard_answers_late(site, size):
    site.world.begin(("frozen", size % site.syncer.count), _SECONDS[size])


@fault
def link_is_cut(site, size):
    site.world.begin(("cut", (site if site.joins else site.world.sites[-1]).name), _SECONDS[size])


@fault
def links_are_cut_for_long(site, size):
    """For longer than a site trains alone."""
    for other in site.world.sites[1 : 2 + size % 2]:
        site.world.begin(("cut", other.name), 700 + 100 * size)


@fault
def shard_start_is_stuck(site, size):
    site.world.losses["starts"] = 1
    launcher_dies(site.world.first, size)


@fault
def shard_dies(site, size):
    for index in _one_of(site.syncer.shards, size):
        site.world.first.end(site.options.shard_names[index], Outcome.KILLED)


@fault
def shards_cannot_start(site, size):
    site.world.begin("bad syncer", _SECONDS[size])
    shard_dies(site, size)


@fault
def rank_dies(site, size):
    for name in _one_of(site.learners, size):
        site.end(name, site.learners[name].crash(-9))


@fault
def learner_hangs(site, size):
    for learner in _one_of([one for one in site.learners.values() if one.stage == "training"], size):
        learner.hangs = True


@fault
def fetch_dies(site, _):
    if site.fetch is not None:
        site.end(FETCH, Outcome.KILLED)


@fault
def script_fails_before_training(site, size):
    site.world.begin(("error", site.name, "starting"), _SECONDS[size])
    rank_dies(site, size)


@fault
def script_fails_in_training(site, size):
    site.world.begin(("error", site.name, "training"), _SECONDS[size])


@fault
def script_fails_after_training(site, size):
    site.world.begin(("error", site.name, "afterwards"), _SECONDS[size])


@fault
def script_fails_everywhere(site, size):
    for other in site.world.sites:
        script_fails_in_training(other, size)


@fault
def folder_has_no_room(site, size):
    site.world.losses["folders", site.name] += 1 + size


@fault
def merges_are_slow(site, size):
    site.syncer.merge_s = 3 * (1 + size)


@fault
def disk_is_slow(site, size):
    site.world.begin("slow disk", _SECONDS[size])


@fault
def disk_fills(site, size):
    site.world.begin("full disk", 3 * _SECONDS[size])


@fault
def all_disks_fill(site, size):
    disk_fills(site, size)
    site.world.begin("no spare disk", 3 * _SECONDS[size])


@fault
def launcher_dies(site, size):
    if site.machine:
        site.crash()
    site.wanted = size < 3


@fault
def host_dies(site, size):
    launcher_dies(site, size)
    for name in [*site.learners, *site.shard_processes]:
        site.end(name, Outcome.KILLED)


@fault
def everything_dies(site, size):
    for other in site.world.sites:
        host_dies(other, size)


@fault
def first_site_loses_its_state(site, size):
    host_dies(site.world.first, size)
    site.world.directory.lose()


@fault
def run_is_taken_over(site, size):
    """The first site is lost, or is stopped in order to move the syncer."""
    if site.world.invited:
        (run_is_stopped if size % 2 else host_dies)(site.world.first, 0)
        site.world.changes_hands = True


@fault
def ctrl_c(site, size):
    site.signals += [signal.SIGINT] * (1 + size // 3)


@fault
def job_is_requeued(site, _):
    """Slurm also signals the learners."""
    site.signals, site.wanted = site.signals or [signal.SIGTERM], True
    for learner in site.learners.values():
        learner.terminate()


@fault
def machine_is_preempted(site, size):
    """Every process gets SIGTERM, which only the shards ignore. What is left after the grace is killed."""
    if site.machine and not site.killed_at:
        job_is_requeued(site, size)
        fetch_dies(site, size)
        site.killed_at = site.world.now + _GRACE_S
        site.owed = {sample for learner in site.learners.values() for sample in learner.samples}


@fault
def run_is_stopped(site, _):
    site.stop_asked = True


@fault
def site_comes(site, size):
    site.world.sites[-1 - size % len(site.world.sites)].wanted = True


@fault
def budget_grows(site, size):
    site.world.budget += 10 * bool(site.world.budget)
    (run_is_stopped if size % 2 else ctrl_c)(site.world.first, 0)
    site.world.first.wanted = True


@fault
def run_goes_back(site, size):
    site.world.goes_back = site.world.first.wanted = True
    (run_is_stopped if size % 2 else ctrl_c)(site.world.first, 0)


@host_fault
def site_reaches_no_host(site, size):
    site.world.begin(("blind", site.name), _SECONDS[size])


@host_fault
def consent_is_withdrawn(site, size):
    site.world.begin(("no consent", (site if site.joins else site.world.sites[1]).name), _SECONDS[size])


@host_fault
def any_shard_process_dies(site, size):
    for name in _one_of(site.shard_processes, size):
        site.end(name, Outcome.KILLED)


@host_fault
def host_loses_its_disk(site, size):
    site = site if site.joins else site.world.sites[1]
    host_dies(site, size)
    site.world.lost_assignments |= site.hosting.files.keys()
    site.hosting.files = {}


@host_fault
def host_disk_fills(site, size):
    site.world.begin(("full disk", (site if site.joins else site.world.sites[1]).name), 3 * _SECONDS[size])
