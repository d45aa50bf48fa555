"""Random scenarios of a run: the launcher's machine in the simulated world of support/simulated_run."""

import os
from itertools import product
from random import Random

import pytest
from hypothesis import HealthCheck, given, seed, settings
from hypothesis import Phase as Stage
from hypothesis import strategies as st
from simulated_run import directory
from simulated_run.faults import FAULTS, HOST_FAULTS
from simulated_run.rules import BrokenRuleError
from simulated_run.world import Event, Plan, World

from diloco._base.old_python import add_note
from diloco._C_light import LearnerState, Order
from diloco._launcher.core.context import Context, Phase
from diloco._launcher.core.events import (
    Cancel,
    Command,
    Ending,
    Exit,
    FetchShard,
    Observation,
    Open,
    Outcome,
    RestoreShard,
    Say,
    Silence,
    TakeOver,
    TakeSnapshot,
    Unmark,
)
from diloco._launcher.core.export import FolderExport
from diloco._launcher.core.first_site import FirstSite
from diloco._launcher.core.hang import HangJudge
from diloco._launcher.core.learners import Learners
from diloco._launcher.core.machine import Machine
from diloco._launcher.core.opening import Opening
from diloco._launcher.core.process import Supervised
from diloco._launcher.core.snapshots import SnapshotSchedule
from diloco._launcher.core.view import View
from diloco._launcher.options import LaunchOptions

BATCH, SLOW_BATCH, HOSTS_BATCH, LAST_BATCH, SOAK_BATCHES = 2000, 200, 300, 80, 50
FIRST_SEED = int(os.environ.get("LAUNCHER_SEED", 0))
PHASES = [phase for phase in Phase if phase is not Phase.ENDED]
PLANS = st.builds(
    Plan,
    sites=st.integers(0, 2),
    learners=st.sampled_from([1, 2, 0]),
    shards=st.integers(1, 2),
    script=st.sampled_from(["asks", "ignores", "counts"]),
    afterwork_s=st.sampled_from([0, 5, 90]),
    pods=st.sampled_from([False, False, False, True]),
    max_restarts=st.sampled_from([None, None, None, 0, 1]),
    continued=st.booleans(),
    **{name: st.just(value) for name, value in Plan._field_defaults.items()},
).filter(lambda plan: (plan.learners or plan.sites) and not (plan.pods and plan.script == "counts"))
EVENTS = st.builds(
    Event,
    site=st.sampled_from([0, 0, 1, 2]),
    phase=st.sampled_from([Phase.TRAINING, Phase.TRAINING, *PHASES]),
    ticks=st.sampled_from([0, 0, 0, 1, 1, 2, 3, 4, 5, 6, 8, 11, 15, 25]),
    fault=st.sampled_from(list(FAULTS)),
    size=st.integers(0, 3),
)


def run_scenarios(scenarios, first_seed, only=""):
    """What has happened in each scenario, as faults and the phases that they met. With `only`, no other rule counts."""
    happened = []

    @seed(first_seed)
    @settings(
        max_examples=scenarios,
        phases=[Stage.generate] if only else [Stage.generate, Stage.shrink],
        deadline=None,
        database=None,
        report_multiple_bugs=False,
        suppress_health_check=[HealthCheck.too_slow],
    )
    @given(PLANS, st.lists(EVENTS, min_size=2, max_size=14))
    def one(plan, events):
        world = World(plan, events)
        try:
            world.run()
        except AssertionError as error:
            if only not in str(error):
                return
            add_note(error, "\n".join(" ".join(map(str, line)) for line in world.story[:200]))
            raise
        happened.append(world.happened)

    one()
    return happened


def live_stored(plan, events):
    World(Plan(*plan), [Event(site, Phase[phase], *rest) for site, phase, *rest in events]).run()


@pytest.mark.timeout(900)
@pytest.mark.parametrize("batch", range(SOAK_BATCHES if os.environ.get("DILOCO_SOAK") == "1" else 1))
def test_the_rules_hold_in_random_scenarios(batch, sized):
    scenarios = run_scenarios(sized("scenarios", BATCH, BATCH), FIRST_SEED + batch)
    met = {one for scenario in scenarios for one in scenario}
    assert len(scenarios) >= BATCH and {fault for fault, _ in met} == {*FAULTS, "a site takes over"}
    assert all(sum(phase is met_in for _, met_in in met) > len(FAULTS) / 2 for phase in PHASES)


@pytest.mark.timeout(900)
@pytest.mark.parametrize("batch", range(SOAK_BATCHES if os.environ.get("DILOCO_SOAK") == "1" else 1))
def test_the_rules_hold_in_random_scenarios_with_long_steps_and_writes(batch):
    """With billions of parameters, a step or a write takes many times --stop-s. Stops are frequent here."""
    faults = [*FAULTS, *["ctrl_c", "run_is_stopped"] * 3]
    for number in range(batch * SLOW_BATCH, (batch + 1) * SLOW_BATCH):
        draw = Random(number).choice
        sites, pods = draw([0, 1, 2]), draw([False, False, False, True])
        script = draw(["asks", "ignores"] + ["counts"] * (not pods))
        shape = sites, draw([1, 2] + [0] * bool(sites)), draw([1, 2]), script, draw([0, 90]), pods, None
        times = {"step_s": draw([2, 90]), "store_s": draw([0, 30, 250]), "patient": draw([True, True, False])}
        events = [
            Event(
                draw([0, 0, 1, 2]), draw([Phase.TRAINING] * 4 + PHASES), draw(range(26)), draw(faults), draw(range(4))
            )
            for _ in range(draw(range(1, 9)))
        ]
        world = World(Plan(*shape, draw([False, True]), **times), events)
        try:
            world.run()
        except AssertionError as error:
            add_note(error, f"{world.plan}\n{events}")
            raise


def test_the_rules_hold_in_random_scenarios_whose_scripts_must_leave_their_files():
    codes = set()
    for number in range(2 * SLOW_BATCH):
        draw = Random(number).choice
        shape = (
            draw([0, 1, 2]),
            draw([1, 2]),
            1,
            draw(["asks", "counts"]),
            draw([0, 5]),
            False,
            draw([None, 0, 1]),
            False,
        )
        phases = [Phase.TRAINING] * 4 + PHASES
        events = [
            Event(draw([0, 0, 1, 2]), draw(phases), draw(range(26)), draw([*FAULTS]), draw(range(4)))
            for _ in range(number % 8)
        ]
        (world := World(Plan(*shape, trainer=True), events)).run()
        failures = {one.code for line in world.story if isinstance(line[-1], Exit) for one in line[-1].failures}
        assert events or not failures
        codes |= failures
    assert "files-not-kept" in codes


def scenario_with_hosts(number):
    draw = Random(number).choice
    sites = draw([1, 2, 2])
    shape = (
        sites,
        draw([1, 1, 1, 2] + [0] * (sites > 1)),
        draw([2, 3, 4]),
        draw(["asks", "ignores", "counts"]),
        draw([0, 5]),
    )
    plan = Plan(*shape, False, None, draw([False, True]), patient=draw([True, False]))
    phases, faults = [Phase.TRAINING] * 8 + PHASES, [*FAULTS, *[*HOST_FAULTS, "host_dies", "link_is_cut", "ctrl_c"] * 3]
    events = []
    for _ in range(number % 8):
        phase = draw(phases)
        ticks = draw(range(14, 54) if phase is Phase.TRAINING else range(12))
        events.append(Event(draw([0, 1, 1, 2]), phase, ticks, draw(faults), draw(range(4))))
    return World(plan._replace(hosts=draw([1, 3, 3]), copy_s=draw([1, 1, 8])), events)


def said(world, code):
    return [line for line in world.story if isinstance(line[-1], Say) and line[-1].code == code]


@pytest.mark.timeout(900)
@pytest.mark.parametrize("batch", range(SOAK_BATCHES if os.environ.get("DILOCO_SOAK") == "1" else 1))
def test_the_rules_hold_in_random_scenarios_with_hosts(batch):
    fetched = recovered = 0
    for number in range(batch * HOSTS_BATCH, (batch + 1) * HOSTS_BATCH):
        world = scenario_with_hosts(number)
        try:
            world.run()
        except AssertionError as error:
            add_note(error, f"scenario_with_hosts({number}): {world.plan}\n{world.happened}")
            raise
        assert world.happened or not (world.ledger.destroyed or said(world, "shard-taken-back"))
        fetched += any(isinstance(line[-1], FetchShard) for line in world.story)
        recovered += bool(said(world, "shard-taken-back"))
    assert fetched > HOSTS_BATCH / 2 and recovered > HOSTS_BATCH / 20


@pytest.mark.timeout(900)
@pytest.mark.parametrize("batch", range(SOAK_BATCHES if os.environ.get("DILOCO_SOAK") == "1" else 1))
def test_the_rules_hold_in_random_scenarios_with_faults_in_their_last_minute(batch):
    for number in range(batch * LAST_BATCH, (batch + 1) * LAST_BATCH):
        draw, plan = Random(number).choice, scenario_with_hosts(number).plan
        ticks, faults = World(plan, []).last_minute(), [*FAULTS, *[*HOST_FAULTS, "host_dies", "link_is_cut"] * 6]
        events = [Event(draw([0, 1, 1, 2]), None, draw(ticks[-draw([15, 60]) :]), draw(faults), draw(range(4)))]
        events += [events[0]._replace(ticks=draw(ticks), fault=draw(faults))] * (number % 2)
        try:
            World(plan, events).run()
        except AssertionError as error:
            add_note(error, f"{plan}\n{events}")
            raise


@pytest.mark.parametrize("script", ["asks", "counts"])
@pytest.mark.parametrize("fault", ["host_loses_its_disk", "host_disk_fills"])
def test_no_single_host_costs_a_run_its_model_at_any_moment_of_its_end(fault, script):
    plan, restored = Plan(1, 1, 2, script, 0, False, None, True, hosts=1), 0
    for tick in World(plan, []).last_minute()[-25:]:
        (world := World(plan, [Event(1, None, tick, fault, 3)])).launch_all()
        assert world.first.exit.status == 0 and world.first.model, (tick, world.first.exit)
        assert moments(world, Exit)[0] < world.merged_at + 3 * 60
        restored += bool(moments(world, RestoreShard))
    assert bool(restored) == (fault == "host_loses_its_disk")


def test_a_host_keeps_its_files_while_a_first_site_that_has_lost_its_state_lacks_the_weights():
    world = scenario_of_three_sites((0, 40, "everything_dies", 0), (0, 40, "first_site_loses_its_state", 0))
    world.launch_all()
    assert all(site.hosting.files for site in world.sites[1:])


def scenario_of_three_sites(*events):
    """Lyon and oslo host a shard each when the events come, and the budget lasts far beyond them."""
    plan = Plan(2, 1, 3, "asks", 0, False, None, True, hosts=2)
    world = World(plan, [Event(site, Phase.TRAINING, ticks, fault, size) for site, ticks, fault, size in events])
    world.budget = 900
    return world


def moments(world, kind):
    return [now for now, site, *_, what in world.story if site == "first" and isinstance(what, kind)]


def test_the_shard_of_a_vanished_host_is_back_within_two_minutes_and_only_after_its_lease(monkeypatch):
    (world := scenario_of_three_sites((1, 40, "link_is_cut", 3))).run()
    (cut_at,) = (line[0] for line in world.story if "link_is_cut" in line)
    assert len(said(world, "shard-taken-back")) == 1 and moments(world, Unmark)[0] < cut_at + 120
    monkeypatch.setattr("diloco._launcher.hosting.assigned_shard._CLOCK_RATES", 0.5)
    with pytest.raises(BrokenRuleError, match="two sites may merge one shard"):
        scenario_of_three_sites((1, 40, "link_is_cut", 3)).run()


def test_a_host_that_one_site_cannot_reach_hands_its_shard_back():
    (world := scenario_of_three_sites((2, 40, "site_reaches_no_host", 3))).run()
    (taken_back,) = said(world, "shard-taken-back")
    assert taken_back[0] < moments(world, FetchShard)[0] < taken_back[0] + 10


def test_a_host_that_has_lost_its_files_does_not_copy_the_outdated_ones():
    (world := scenario_of_three_sites((1, 40, "host_loses_its_disk", 0))).run()
    codes = [what.code for *_, what in world.story if isinstance(what, Say)]
    assert "cannot-host" in codes and "shard-taken-back" in codes


def test_no_model_is_written_while_only_an_absent_host_has_a_shard():
    world = scenario_of_three_sites((0, 40, "everything_dies", 3))
    world.launch_all()
    world.sites, away = world.sites[:1], world.sites[1:]
    world.launch_all()
    assert "shard-stranded" in {one.code for one in world.first.exit.failures} and not world.first.model
    world.sites += away
    world.run()


def test_a_slow_scenario_shows_a_stop_that_goes_by_the_clock(monkeypatch):
    scenario = (0, 1, 1, "asks", 0, False, None, True, 90, 250, True), [(0, "TRAINING", 25, "run_is_stopped", 0)]
    live_stored(*scenario)
    monkeypatch.setattr(Context, "has_deadline", True)
    with pytest.raises(BrokenRuleError, match="killed while it worked"):
        live_stored(*scenario)


@pytest.mark.parametrize("phase", [phase.name for phase in PHASES])
def test_a_preemption_is_a_clean_stop_in_every_phase(phase):
    for (sites, site), script, ticks in product([(0, 0), (1, 0), (1, 1)], ["asks", "counts"], [0, 1, 3, 6]):
        plan = sites, 2, 2, script, 5, False, None, True, 0, 0, True
        live_stored(plan, [(site, phase, ticks, "machine_is_preempted", 0)])


def test_the_first_site_stays_while_a_slow_download_gets_further(monkeypatch):
    def is_served():
        (world := World(Plan(1, 1, 1, "asks", 0, False, None, True, fetch_s=400), [])).run()
        return all(world.sites[0].exit.sites.values())

    assert is_served()
    monkeypatch.setattr("diloco._launcher.core.joined_site.JoinedSite._fetch_gets_further", lambda _: False)
    with pytest.raises(AssertionError):
        assert is_served()


def seconds_after_training(plan, *more_events):
    """The other site vanishes for good. Returns how long the first launch runs after its own learners have ended."""
    world = World(plan, [Event(1, Phase.TRAINING, 5, "host_dies", 3), *more_events])
    world.launch_all()
    assert world.first.exit.status == 0 and world.first.exit.sites == {"lyon": False}
    (ended_at,) = (now for now, site, *_, what in world.story if site == "first" and isinstance(what, Exit))
    return ended_at - world.merged_at


@pytest.mark.parametrize("trainer", [False, True])
@pytest.mark.parametrize("script", ["asks", "counts"])
def test_a_run_ends_within_a_minute_although_a_site_has_vanished(script, trainer):
    assert seconds_after_training(Plan(1, 1, 1, script, 0, False, None, True, trainer=trainer)) < 60


def test_a_script_that_restarts_at_a_site_which_still_answers_is_awaited():
    world = World(
        Plan(1, 1, 1, "counts", 0, False, None, True), [Event(1, Phase.TRAINING, 5, "script_fails_in_training", 2)]
    )
    world.launch_all()
    assert [site.exit.status for site in world.sites] == [0, 0] and world.merged_at > 70


# Each of these showed a fault only once in thousands of scenarios.
@pytest.mark.parametrize(
    ("plan", "events"),
    [
        (
            (1, 0, 2, "ignores", 0, False, None, False),
            [*[(0, "TRAINING", 0, "answers_are_lost", 0)] * 2, (0, "TRAINING", 2, "shard_answers_late", 3)],
        ),
        (
            (1, 2, 2, "asks", 5, True, None, True),
            [
                (0, "TRAINING", 1, "disk_fills", 3),
                (0, "TRAINING", 1, "run_is_stopped", 2),
                (1, "TRAINING", 6, "shard_dies", 0),
            ],
        ),
        (
            (2, 0, 2, "counts", 90, False, 0, True),
            [(0, "CLOSING", 8, "ctrl_c", 2), (0, "TRAINING", 11, "budget_grows", 3)],
        ),
        (
            (2, 1, 1, "ignores", 90, False, None, True),
            [
                (0, "SERVING", 0, "run_goes_back", 2),
                (0, "SAVING", 11, "budget_grows", 3),
                (0, "SERVING", 3, "link_is_cut", 1),
                (1, "SAVING", 0, "run_goes_back", 1),
            ],
        ),
        (
            (1, 1, 1, "counts", 90, False, 1, False),
            [(0, "TRAINING", 1, "learner_hangs", 0), (1, "STARTING", 8, "shards_cannot_start", 1)],
        ),
        (
            (2, 0, 2, "asks", 90, False, 1, True),
            [(1, "SERVING", 3, "shards_cannot_start", 2), (2, "SAVING", 1, "run_goes_back", 0)],
        ),
        (
            (2, 1, 1, "ignores", 0, False, None, True),
            [(2, "SAVING", 6, "shards_cannot_start", 3), (0, "TRAINING", 5, "links_are_cut_for_long", 0)],
        ),
        (
            (0, 1, 2, "asks", 90, True, None, False),
            [(0, "TRAINING", 0, "answers_are_lost", 0), (0, "TRAINING", 2, "shard_answers_late", 2)],
        ),
        (
            (1, 1, 2, "ignores", 0, True, None, False),
            [
                *[(0, "TRAINING", 0, "answers_are_lost", 0)] * 4,
                (0, "TRAINING", 2, "shards_cannot_start", 3),
                (1, "FINALISING", 0, "first_site_loses_its_state", 0),
            ],
        ),
        (
            (1, 0, 1, "asks", 0, True, None, False),
            [
                *[(0, "TRAINING", 0, "answers_are_lost", 0)] * 4,
                (0, "TRAINING", 0, "disk_is_slow", 2),
                (0, "FINALISING", 0, "machine_is_preempted", 0),
            ],
        ),
    ],
)
def test_the_rules_hold_in_rare_scenarios(plan, events):
    live_stored(plan, events)


def a_missed_answer_ends_the_rescue(save, site):
    return Phase.CLOSING if site._context.view.storage_error and not site._context.answer else save(site)


def a_missed_pause_ends_the_run(finalise, site):
    seen, pause = site._context.seen, Command(Order.PAUSE)
    missed = pause in seen.results and not seen.succeeded(pause)
    stored = site._context.full_answer and not site._context.view.storing and not site._context.view.in_flight
    return Phase.CLOSING if missed and stored and not site._context.view.connected else finalise(site)


def only_this_launch_counts_as_trained(observe, learners, trained):
    return observe(learners, learners._context.view.rounds_merged > 0)


def three_restarts_are_the_last(failed, process, how, patient):
    return failed(process, how, patient=patient and process.name.startswith("syncer"))


def the_way_it_ended_is_all_that_counts(ended, learners, *more):
    learners.finished = set()
    return ended(learners, *more)


def idle_means_hung(verdict, judge, view, now, busy, finished):
    return verdict(judge, view, now, busy=busy, finished=False)


def learners_leave_without_the_syncer(may_hold_newest_weights, learners):
    return False


def a_failed_folder_is_only_printed(observe, export):
    observe(export)
    export.error = ""


def a_take_over_is_skipped(steps, opening):
    return [step for step in steps(opening) if step != TakeOver()]


def a_start_is_awaited_for_ever(advance, opening, trained):
    opening._starting.stop()
    return advance(opening, trained)


def other_sites_are_forgotten_with_the_state(choose, *arguments, **facts):
    return choose(*arguments, **facts | {"has_invited": False})


def the_last_rounds_are_not_awaited(go_on, site, view):
    return False


# Each mistake has the method that it replaces, the rule that it breaks, and a scenario that shows it.
MISTAKES = {
    the_last_rounds_are_not_awaited: (
        (FirstSite, "_last_rounds_go_on"),
        "a sample is not in the model once",
        (0, 1, 1, "asks", 0, False, None, True),
        [(0, "TRAINING", 1, "merges_are_slow", 3), (0, "TRAINING", 6, "run_is_stopped", 0)],
    ),
    a_failed_folder_is_only_printed: (
        (FolderExport, "observe"),
        "status 0 with an old folder",
        (1, 1, 1, "asks", 0, False, None, True),
        [(1, "TRAINING", 0, "folder_has_no_room", 3)],
    ),
    a_take_over_is_skipped: (
        (Opening, "_steps"),
        "the site's copy was not taken over",
        (1, 1, 1, "asks", 0, False, None, True),
        [(0, "TRAINING", 6, "run_is_taken_over", 0)],
    ),
    a_start_is_awaited_for_ever: (
        (Opening, "advance"),
        "the launch neither ends nor trains",
        (0, 1, 1, "asks", 0, False, None, True),
        [(0, "TRAINING", 6, "shard_start_is_stuck", 0)],
    ),
    other_sites_are_forgotten_with_the_state: (
        (directory, "choose_timeline"),
        "a run that lost its state began anew",
        (1, 1, 1, "asks", 0, False, None, True),
        [(0, "TRAINING", 6, "first_site_loses_its_state", 0)],
    ),
    a_missed_answer_ends_the_rescue: (
        (FirstSite, "save"),
        "the last holder was ended",
        (1, 2, 1, "counts", 0, False, None, True),
        [(1, "SAVING", 11, "shard_answers_late", 3), (0, "TRAINING", 0, "all_disks_fill", 2)],
    ),
    a_missed_pause_ends_the_run: (
        (FirstSite, "finalise"),
        "a waiting site did not get the model",
        (1, 2, 2, "ignores", 90, False, None, True),
        [(0, "TRAINING", 1, "orders_are_lost", 2), (0, "STARTING", 3, "run_goes_back", 1)],
    ),
    only_this_launch_counts_as_trained: (
        (Learners, "observe"),
        "a passing error ended a trained run",
        (0, 2, 2, "ignores", 90, False, None, True),
        [(0, "TRAINING", 2, "script_fails_in_training", 1)],
    ),
    three_restarts_are_the_last: (
        (Supervised, "failed"),
        "a passing error ended a trained run",
        (0, 2, 1, "ignores", 5, False, None, False),
        [(1, "FINALISING", 0, "script_fails_before_training", 2), (1, "TRAINING", 6, "run_goes_back", 0)],
    ),
    the_way_it_ended_is_all_that_counts: (
        (Learners, "_ended"),
        "a learner trained after it had finished",
        (1, 2, 2, "counts", 5, False, None, True),
        [(0, "STARTING", 4, "script_fails_after_training", 2)],
    ),
    idle_means_hung: (
        (HangJudge, "verdict"),
        "a script was cut short",
        (1, 2, 1, "counts", 90, False, None, True),
        [],
    ),
    learners_leave_without_the_syncer: (
        (Learners, "may_hold_newest_weights"),
        "the last holder was ended",
        (1, 2, 1, "ignores", 0, False, None, True),
        [(0, "TRAINING", 4, "run_goes_back", 0), (0, "TRAINING", 4, "shard_dies", 2)],
    ),
}


def plant(mistake, method, monkeypatch):
    right = getattr(*method)
    monkeypatch.setattr(*method, lambda *arguments, **options: mistake(right, *arguments, **options))


@pytest.mark.parametrize("mistake", MISTAKES)
def test_a_stored_scenario_shows_a_mistake_in_the_machine(mistake, monkeypatch):
    method, rule, *scenario = MISTAKES[mistake]
    live_stored(*scenario)
    plant(mistake, method, monkeypatch)
    with pytest.raises(BrokenRuleError, match=f"^{rule}"):
        live_stored(*scenario)


@pytest.mark.timeout(1800)  # The rarest takes minutes of CPU time, and the other tests share the cores.
@pytest.mark.parametrize("mistake", MISTAKES)
def test_random_scenarios_find_a_mistake_in_the_machine(mistake, monkeypatch):
    method, rule, *_ = MISTAKES[mistake]
    plant(mistake, method, monkeypatch)
    with pytest.raises(BrokenRuleError, match=f"^{rule}") as found:
        run_scenarios(20_000, 0, only=rule)
    print(*found.value.__notes__[1:], sep="\n")  # Hypothesis's notes have the plan and the events, for MISTAKES.


def test_a_preempted_launch_keeps_its_status_when_its_folder_fails():
    events = [Event(0, Phase.TRAINING, 6, fault, 3) for fault in ("folder_has_no_room", "job_is_requeued")]
    (world := World(Plan(0, 1, 1, "asks", 0, False, None, True), events)).run()
    assert [line[-1].status for line in world.story if isinstance(line[-1], Exit)] == [143, 1, 0]


@pytest.mark.parametrize(
    ("then", "stops_at"), [({}, 100), ({"uploaded": 99}, 159), ({"uploaded": 99, "signals": [2]}, 100)]
)
def test_a_stop_waits_while_the_export_template_keeps_arriving(then, stops_at):
    machine = Machine(LaunchOptions([], "run", 0, 1, 1, None, None, 60, listen="a:1"), in_pod=False)
    seen = Observation(answer=View(max_learners=9), results={Open(): Ending(Outcome.FINISHED)})
    for now in range(stops_at + 1):
        facts = {"uploaded": now} if now < 100 else then
        machine.handle(seen._replace(stop_asked=now > 9, **facts), now)
        assert now < 9 or (machine.phase is Phase.TRAINING) == (now < stops_at)


def test_snapshots_keep_their_interval_across_launches_and_a_failed_one_is_soon_tried_again():
    context, taken = Context(LaunchOptions([], "run", 1, 1, 1, None, None, 60), in_pod=False), []
    context.observe(Observation(snapshot_age_s=3000), 0)
    (schedule := SnapshotSchedule(context)).begin()
    results = {700: Outcome.REFUSED, 1100: Outcome.FINISHED}
    for now in range(100, 5100, 100):
        view = View({"learner-0": LearnerState("1", now, True, False, True)}, tokens=now, rounds_merged=now)
        context.observe(
            Observation(answer=view, results={TakeSnapshot(): Ending(results[now])} if now in results else {}), now
        )
        schedule.advance(trains=now < 5000)
        actions = context.take_actions()
        taken += [now] * actions.count(TakeSnapshot())
    assert taken == [600, 1000, 4700] and actions == [Cancel(TakeSnapshot())]


@pytest.mark.parametrize(("reachable", "killed_at"), [(True, 277), (False, 241)])
def test_a_learner_that_ignores_a_long_stop_leaves_the_time_for_saving(reachable, killed_at):
    context = Context(LaunchOptions([], "run", 1, 1, 1, None, None, stop_s=240), in_pod=False)
    learners = Learners(context)
    process = learners.processes["learner-0"] = Supervised("learner-0", context)
    process.start()
    process.note(1)
    for now in range(killed_at + 1):
        assert not process.killed
        context.observe(Observation(), now)
        learners.dismiss_learners(by_user=True, reachable=reachable)
    assert process.killed


def test_the_error_of_a_learner_that_waits_for_the_syncer_is_shown_once():
    context = Context(LaunchOptions([], "run", 1, 1, 1, None, None, 60), in_pod=False)
    learners, actions = Learners(context), []
    context.do = actions.append
    learners.processes["learner-0"] = Supervised("learner-0", context)
    learners.processes["learner-0"].restart_after()
    for now in range(100):
        context.observe(Observation(), now)
        learners.observe(trained=False)
    assert [action.log_of for action in actions] == ["learner-0"]


@pytest.mark.parametrize("pods", [False, True])
def test_a_stop_does_not_wait_for_lost_weights_that_no_learner_has(pods):
    plan = Plan(2, 0, 2, "ignores", 0, pods, None, False, step_s=90, store_s=30, patient=True)
    (world := World(plan, [Event(1, Phase.TRAINING, 2, "first_site_loses_its_state", 2)])).run()
    assert "awaiting-weights" in str(world.story)


def test_a_site_that_returns_just_as_the_first_sites_script_ends_still_trains():
    events = [Event(0, Phase.TRAINING, 0, "answers_are_lost", 0), Event(1, Phase.TRAINING, 0, "job_is_requeued", 0)]
    (world := World(Plan(1, 1, 2, "counts", 0, False, None, True), events)).run()
    assert "stopping: the run is over" not in str(world.story)


def test_a_new_site_whose_script_fails_ends_without_the_syncer_that_the_same_error_has_ended():
    options = LaunchOptions([], "lyon", 1, 1, 1, None, None, 60, join="127.0.0.1:1", site="lyon")
    machine, view = Machine(options, in_pod=False), View(max_learners=9)
    seen = [Observation(answer=view), Observation({"lyon.learner-0": Ending(Outcome.FAILED)}, answer=view)]
    seen += [Observation(answer=Silence("no-answer", "refused"))] * 10
    actions = (action for now, one in enumerate(seen) for action in machine.handle(one, now))
    end = next(action for action in actions if isinstance(action, Exit))
    assert [failure.code for failure in end.failures] == ["failed-before-training"]


@pytest.mark.parametrize(("lost_state", "in_the_stop"), [(True, True), (True, False), (False, True)])
def test_the_end_of_a_launch_tells_whether_its_stop_has_lost_a_state(lost_state, in_the_stop):
    options = LaunchOptions([], "lyon", 1, 1, 1, None, None, 60, join="127.0.0.1:1", site="lyon")
    machine, view = Machine(options, in_pod=False), View(max_learners=9)
    ended = {"lyon.learner-0": Ending(Outcome.KILLED, lost_state=lost_state)}
    seen = [Observation(answer=view), Observation(ended, view, stop_asked=in_the_stop)]
    seen += [Observation(answer=view, stop_asked=True)] * 100
    actions = (action for now, one in enumerate(seen) for action in machine.handle(one, now))
    assert next(one for one in actions if isinstance(one, Exit)).lost_state == (lost_state and in_the_stop)
