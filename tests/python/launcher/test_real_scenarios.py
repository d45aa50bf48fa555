"""Random scenarios of two or three launched sites, with real processes. support/sites_events.py has the events,
and support/sites_rules.py the rules. `SCENARIO_SEEDS="3 17" pytest -s` on this file shows those as they run."""

from __future__ import annotations

import os
import pickle
from copy import deepcopy
from pathlib import Path

import pytest
import sites_rules as rules
from sites_events import BLOWS, LAST_TURNS, TURNS, draw, has_host, has_trainer, run_scenario

SOAK_SEEDS, CI_SEED = range(20), 11
USUAL_SEEDS = SOAK_SEEDS if os.environ.get("DILOCO_SOAK") == "1" else [CI_SEED]
SEEDS = [int(seed) for seed in os.environ.get("SCENARIO_SEEDS", "").split() or USUAL_SEEDS]


def forge(site: str, **facts: object):
    def change(seen: rules.Evidence) -> None:
        first, joined, *_ = seen.joint_endings[-1].values()
        vars(first if site == rules.FIRST else joined).update(facts)

    return change


def add_notes(*events: str):
    return lambda seen: seen.notes.extend({"event": event, "learner": "forged", "pid": 0} for event in events)


def lose_a_round(seen: rules.Evidence) -> None:
    seen.joint_endings[-1][rules.FIRST].stored[0] = seen.joint_endings[-1][rules.FIRST].published[0] - 1


def begin_anew(seen: rules.Evidence) -> None:
    seen.beginnings.append((0, 0, seen.joint_endings[-1][rules.FIRST].published[0]))


def restart_the_schedule(seen: rules.Evidence) -> None:
    seen.batches[-1] |= {"pid": 0, "scheduled": 0}


def train_one_batch_for_ever(seen: rules.Evidence) -> None:
    for row in seen.batches:
        row |= {"pid": 0, "learner": "forged", "samples": [0]}


SUCCESS = {"status": 0, "result": {"status": 0, "codes": [], "sites_without_model": []}}
# Each of these changes the evidence of a sound scenario as a faulty launcher would.
FORGERIES = {
    rules.newest_weights_reach_a_disk: [lose_a_round],
    rules.success_means_a_current_model: [
        forge(rules.FIRST, stored_model="newer", **SUCCESS),
        forge("joined", model_is_new=False, **SUCCESS),
        forge("joined", model="older"),
        forge("joined", result=None),
    ],
    rules.finished_learners_are_left_alone: [add_notes("finished"), add_notes("finished", "fails", "trains")],
    rules.launches_train_again_or_end_as_told: [
        forge("joined", expected=set()),
        forge(rules.FIRST, strays=["diloco-syncer"]),
        lambda seen: vars(seen).update(waited_in_vain="a merge"),
    ],
    rules.the_same_command_continues: [begin_anew, lambda seen: seen.after_false_start.append("manifest.json")],
    rules.every_sample_is_in_the_weights: [
        lambda seen: seen.parts[-1].difference_update(range(0, len(seen.batches), 9))
    ],
    rules.a_fault_repeats_at_most_two_syncs: [train_one_batch_for_ever],
    rules.the_budget_is_met_in_merged_tokens: [
        lambda seen: seen.spent.append((2, 1, seen.parts)),
        lambda seen: seen.spent.append((1, 1 + sum(row["tokens"] for row in seen.batches), seen.parts)),
    ],
    rules.the_schedule_does_not_go_back: [restart_the_schedule, lambda seen: seen.batches[0].update(scheduled=10**12)],
    rules.the_audit_is_exact: [
        lose_a_round,
        lambda seen: seen.audit["errors"].append("a gap"),
        lambda seen: vars(seen).update(went_back=not seen.went_back),
    ],
    rules.all_sites_end_with_one_model: [forge("joined", model="older"), forge(rules.FIRST, stored_model="newer")],
}


@pytest.mark.netns
@pytest.mark.timeout(900)
@pytest.mark.usefixtures("warm_starts")
@pytest.mark.parametrize(
    "seed", [pytest.param(one, marks=[pytest.mark.frameworks] * has_trainer(one)) for one in SEEDS]
)
def test_a_random_scenario_keeps_the_rules(seed: int, tmp_path: Path, sized) -> None:
    sized("of scenarios", 1, len(SOAK_SEEDS))
    seen = run_scenario(seed, tmp_path)
    (tmp_path / "evidence.pickle").write_bytes(pickle.dumps(seen))
    if found := rules.violations(seen):
        said = (f"==> {file}\n{file.read_text()[-3000:]}" for file in sorted(tmp_path.glob("*.txt")))
        pytest.fail("\n".join([*found, *said]), pytrace=False)
    assert bool(seen.hosted_acts) == has_host(seed)
    for rule in rules.RULES:
        for number, forgery in enumerate(FORGERIES[rule]):
            forgery(forged := deepcopy(seen))
            assert list(rule(forged)), f"{rule.__name__} accepts its forgery {number}"


def test_the_study_draws_every_event() -> None:
    assert {event for seed in SOAK_SEEDS for act in draw(seed) for event in act} == {*BLOWS, *TURNS, *LAST_TURNS}
