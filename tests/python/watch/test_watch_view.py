"""The view behind the page and `diloco status --watch`, from statuses of a real syncer with changed numbers."""

from __future__ import annotations

import copy
import io
import json
from contextlib import closing, redirect_stdout
from itertools import pairwise

import pytest
import torch

import diloco
from diloco._base.display.status import Display
from diloco._base.light import light
from diloco.cli.watch import show


@pytest.fixture(scope="module")
def status():
    """status(a={...}, b={...}): a healthy shard with these learners. `changes` has paths such as "timings.step_s"."""
    with (
        diloco.Syncer(preset="none", sync_every=20, shutdown_s=0.1) as syncer,
        diloco.Learner(torch.nn.Linear(2, 2), syncer.endpoint),
    ):
        real = syncer.status()
    healthy = {"state": "live", "step": 100, "step_s": 0.5, "upload_s_per_sync": 2.0, "download_s_per_sync": 1.0}
    usual = {"waiting": "", "timings.step_s": 0.5, "timings.round_s": 0.8, "bytes.in": 0, "bytes.out": 0}

    def make(changes=(), **learners):
        made = copy.deepcopy(real)
        made["learners"] = [real["learners"][0] | healthy | {"id": name} | row for name, row in learners.items()]
        for path, value in (usual | dict(changes)).items():
            *outer, key = path.split(".")
            part = made[outer[0]] if outer else made
            assert key in part, path
            part[key] = value
        return made

    return make


def update(view, now, *statuses):
    answers = [("", one) if isinstance(one, str) else (json.dumps(one), "") for one in statuses]
    return json.loads(view.update(answers, now))


RARE = {"effective.sync_every": 60.0}
OPEN = {"rounds": [{"age_s": 0.5, "waiting_for": ["a"]}, {"age_s": 30.0, "waiting_for": ["b"]}]}


@pytest.mark.parametrize(
    ("changes", "b", "cause", "words"),
    [
        ({}, {}, "compute", "a step takes 500 ms"),
        ({"ended": True}, {"state": "gone"}, "ended", "token budget"),
        ({"waiting": "merging is paused"}, {}, "waiting", "merging is paused."),
        (OPEN, {}, "round", "waited 30 s for learner 'b'."),
        ({"mode": "lockstep"}, {}, "lockstep", "800 ms"),
        (RARE | {"timings.merge_s_per_sync": 29.0}, {"upload_s_per_sync": 15.0}, "merge", "needs 29 s"),
        (RARE, {"upload_s_per_sync": 30.0}, "link", "'b' needs 30 s to upload the model, so fragments sync every 60"),
        (RARE, {"download_s_per_sync": 30.0}, "link", "to download"),
        (RARE, {"upload_s_per_sync": 300.0, "in_rounds": 0.1}, "latency", "a round takes 800 ms"),
        ({}, {"upload_s_per_sync": 300.0, "in_rounds": 0.1}, "learner", "'b' is in 10% of the rounds"),
        ({}, {"state": "stalled"}, "learner", "'b' is connected and makes no steps, which leaves 1 training"),
        ({}, {"state": "gone", "last_contact_s": 12.0}, "learner", "'b' was last seen 12 s ago"),
        ({}, {"state": "gone", "last_contact_s": 4000.0}, "compute", ""),
        ({}, {"state": "gone", "finished": True}, "compute", ""),
        ({}, {"state": "stalled", "step": 0}, "compute", ""),
        ({}, {"state": "stalled", "step": 1}, "compute", ""),
    ],
)
def test_what_limits_the_run(status, changes, b, cause, words) -> None:
    limit = update(light.RunView(), 0.0, status(changes, a={}, b=b))["limit"]
    assert limit["cause"] == cause and words in limit["sentence"], limit


def counted(index, seconds):
    changes = {"shard": [index, 2], "uptime_s": seconds, "run_tokens": 100 * seconds, "settings.max_tokens": "5000"}
    changes |= {"bytes.in": 1000 * seconds, "bytes.out": 10 * seconds, "rounds_merged": 2 * seconds}
    merged = {"complete_rounds": (2 - index) * seconds, "expected": 4 * seconds, "contributions": (4 - index) * seconds}
    return changes | {"completeness": merged}


def test_the_choices_of_all_shards_are_shown(status) -> None:
    codecs = enumerate(["int4", "bf16", "int4"])
    shards = [status({"shard": [index, 3], "fitted": {"wire_dtype": codec}}) for index, codec in codecs]
    assert update(light.RunView(), 0.0, *shards)["fitted"] == {"wire_dtype": ["bf16", "int4"]}


def test_the_start_of_the_learners_is_no_part_of_the_rate(status) -> None:
    view = light.RunView()
    for now, tokens in enumerate([0, 0, 0, 0, 100, 200], start=1):
        seen = update(view, now, status({"uptime_s": now, "run_tokens": tokens}, a={}))
    assert seen["history"][-1]["tokens_per_s"] == 100


@pytest.mark.parametrize(("planned", "size"), [("planned samples", 500), ("planned steps", 1 << 40)])
def test_a_run_without_a_budget_has_the_time_left_of_its_scripts_plan(status, planned, size) -> None:
    view, left, script = light.RunView(), [], {planned: "1,000"}
    for now, read in enumerate([0, 0, 100, 100, 200, 1000]):
        data = [{"name": "", "kind": "indexed", "size": size, "files": [], "places": [], "read": [50, 50 + read]}]
        left.append(update(view, now, status({"data": data, "run_tokens": 2 * read}, a={"script": script}))["left_s"])
    assert left == [None, None, None, None, pytest.approx(16), None]


def test_shards_are_joined_and_a_restart_is_no_negative_rate(status) -> None:
    view, learners = light.RunView(), {"a": {"loss": 1.0}, "b": {"loss": 3.0}, "c": {"loss": 9.0, "state": "gone"}}
    for now in (1, 2, 3):
        seen = update(view, now, status(counted(1, now), **learners), status(counted(0, now), **learners))
    rates = {"tokens_per_s": 100, "bytes_in_per_s": 2000, "bytes_out_per_s": 20, "completeness": 7 / 8}
    losses = {"loss": 2.0, "loss_min": 1.0, "loss_max": 3.0}
    assert seen["history"][-1].items() >= (rates | losses | {"rounds": 8, "incomplete_rounds": 2}).items()
    assert (seen["tokens"], seen["left_s"], seen["rounds_merged"], seen["learners_training"]) == (300, 47, 12, 2)
    assert [row["link_use"] for row in seen["learners"]] == [0.4, 0.4, None]

    seen = update(view, 4, status(counted(0, 4), **learners), "no answer from there")
    assert seen["limit"]["sentence"] == "This view has 1 of 2 syncer shards: no answer from there."
    for now in (5, 6):
        seen = update(view, now, status(counted(0, now), **learners), status(counted(1, now - 4), **learners))
    assert seen["history"][-1].items() >= {"tokens_per_s": 100, "bytes_in_per_s": 2000, "rounds": 18}.items()


@pytest.mark.parametrize(
    ("changes", "words"),
    [
        ({"shard": [1, 2], "settings.run_id": "other"}, "shard 1 has run_id 'other'"),
        ({"shard": [1, 3]}, "is shard 1 of 3, expected one of 2"),
        ({"shard": [0, 2]}, "shard 0 answers twice"),
        ({"timings": None}, "not the status of a diloco syncer"),
    ],
)
def test_an_answer_from_elsewhere_is_named_and_left_out(status, changes, words) -> None:
    seen = update(light.RunView(), 0.0, status({"shard": [0, 2]}, a={}), status(changes, stranger={}))
    assert words in seen["limit"]["sentence"] and [row["id"] for row in seen["learners"]] == ["a"]


def test_the_timeline_has_each_change_also_while_the_syncer_is_away(status) -> None:
    view = light.RunView()
    rows = [{"step": 0}, {}, {}, {"state": "gone"}, None, {}]
    for now, row in enumerate(rows):
        seen = update(view, 50 + now, "refused" if row is None else status(a=row))
    states = [[0, "starting"], [1, "training"], [3, "gone"], [4, "unknown"], [5, "training"]]
    assert seen["learners"][0]["timeline"] == states


def test_the_terminal_keeps_a_short_stall_visible(status, monkeypatch) -> None:
    view, printed = light.RunView(), io.TextIOWrapper(io.BytesIO(), encoding="ascii")
    for now in range(97):
        seen = update(view, now, last := status(a={"state": "stalled" if now == 50 else "live"}))
    for name, value in {"FORCE_COLOR": "1", "NO_COLOR": "1", "TERM": "xterm", "COLUMNS": "80"}.items():
        monkeypatch.setenv(name, value)
    with redirect_stdout(printed), closing(Display()) as display:
        show(display, last, seen)
    assert f" {'=' * 12}!{'=' * 11}".encode() in printed.detach().getvalue()


def test_a_long_run_keeps_its_whole_history_in_bounded_space(status) -> None:
    view, answers = light.RunView(), [(json.dumps(status(a={})), "")]
    for now in range(1000):
        text = view.update(answers, now)
    times = [point["at_s"] for point in json.loads(text)["history"]]
    assert len(times) <= 600 and (times[0], times[-1]) == (0, 999)
    assert max(b - a for a, b in pairwise(times)) <= 8


def test_of_many_learners_those_in_trouble_are_shown(status) -> None:
    learners = {f"n{index}": {} for index in range(200)} | {"n150": {"state": "gone"}, "n199": {"loss_finite": False}}
    seen = update(light.RunView(), 0.0, status(**learners))
    assert (len(seen["learners"]), seen["learners_omitted"], seen["learners_training"]) == (64, 136, 199)
    assert [row["id"] for row in seen["learners"][-2:]] == ["n150", "n199"]


def test_the_status_of_the_released_syncer_is_read(status) -> None:
    old = status(a={})
    del old["completeness"], old["timings"]["merge_s_per_sync"]
    for key in ("loss", "loss_finite", "in_rounds", "upload_s_per_sync", "download_s_per_sync", "finished"):
        del old["learners"][0][key]
    seen = update(light.RunView(), 0.0, old)
    assert seen["limit"]["cause"] == "compute"
    assert seen["learners"][0].items() >= {"loss": None, "in_rounds": None, "link_use": None}.items()


@pytest.mark.parametrize(("theirs", "noise", "named"), [(5.8, 0.1, True), (2.7, 0.01, False), (3.6, 1.0, False)])
def test_a_loss_is_named_only_if_it_stands_far_from_the_others(status, theirs, noise, named):
    view = light.RunView()
    for second in range(12):
        shift = noise * (-1) ** second
        shown = update(view, second, status(a={"loss": 2.5 + shift}, b={"loss": theirs - shift}))
    assert [note.startswith("The loss of 'b' is 5.8") for note in shown["differences"]] == [True] * named


@pytest.mark.parametrize(
    ("record", "text"),
    [
        ({"kind": "indexed", "read": [0, 10, 20, 25]}, "37.5%"),
        ({"kind": "indexed", "places": [[2 << 32, 1, 0], [2 << 32 | 1, 1, 10]]}, "1.25 epochs"),
        ({"kind": "files", "read": [0, 4]}, "10.0% of the 40 files"),
        ({"kind": "files", "places": [[1 << 32, 0, 70]]}, "70 samples"),
        ({"kind": "sequence", "read": [0, 900]}, "900 samples"),
    ],
)
def test_it_says_how_much_of_the_data_is_read(status, record, text):
    data = [{"name": "", "size": 40, "read": [], "files": [], "places": []} | record]
    assert update(light.RunView(), 0, status({"data": data}))["data"] == [f"The run has read {text} of its dataset."]
