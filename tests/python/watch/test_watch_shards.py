"""diloco.status() and the page on the same two shards, which differ in every key that can differ."""

from __future__ import annotations

import copy
import json
from collections.abc import Callable
from typing import Any

import pytest
import torch

import diloco
from diloco._base.light import light
from diloco._base.shard_status import Status

Both = Callable[[list[Status]], tuple[Status, Status]]
ADDRESSES = ["127.0.0.1:1", "127.0.0.1:2"]  # They are never dialled.

# By key: what shard 0 says, what shard 1 says, and what holds for the run.
OF_THE_RUN: dict[str, tuple[Any, Any, Any]] = {
    "epoch": (1, 2, 2),
    "uptime_s": (90.0, 30.0, 30.0),
    "time": (5.0, 6.0, 6.0),
    "paused": (False, True, True),
    "stopped_early": (False, True, True),
    "ended": (True, False, False),
    "stale": ("", "b", "b"),
    "run_tokens": (700, 800, 800),
    "unit": ("", "steps", "steps"),
    "trained": ({"a": 5, "b": 2}, {"a": 4, "c": 1}, {"a": 5, "b": 2, "c": 1}),
    "counted_tokens": ({"a": 3}, {"a": 4}, {"a": 4}),
    "merged_tokens": ({"a": 2}, {"a": 3}, {"a": 3}),
    "counted_steps": ({"a": 2}, {"a": 1}, {"a": 2}),
    "sent_away": ({"x": 1.0}, {"x": 2.0, "y": 3.0}, {"x": 2.0, "y": 3.0}),
    "refused": ({"stale": 1}, {"stale": 2, "nonfinite": 4}, {"stale": 3, "nonfinite": 4}),
    "last_refused.a": ([9, "norm"], [5, "outlier"], [9, "norm"]),
    "last_refused.b": ([1, "outlier"], [2, "norm"], [2, "norm"]),
    "figures": ({"x": {"recent": []}}, {}, {"x": {"recent": []}}),
    "rounds_merged": (10, 30, 40),
    "completeness.complete_rounds": (10, 6, 16),
    "completeness.expected": (20, 60, 80),
    "completeness.contributions": (20, 36, 56),
    "ledger.processed": (2**60, 1, 2**60 + 1),
    "bytes.in": (1, 2, 3),
    "frames.out": (3, 4, 7),
    "cut.unread": (1, 1, 2),
    "downlink.images": (2, 3, 5),
    "memory.rss_bytes": (10, 20, 30),
    "snapshot.began_from": ("4f", "", ""),
    "snapshot.held": (0, 5, 5),
    "timings.step_s": (0.5, 0.25, 0.5),
    "timings.merge_s_per_sync": (1.0, 2.0, 2.0),
    "effective.sync_every": (16.0, 20.0, 20.0),
    "effective.inner_scale": ({"variance_power": 0.125}, {"variance_power": 1.0}, {"variance_power": 0.125}),
    "rule": ({"factors": {"0": 2}}, {"factors": {"1": 0.5}}, {"factors": {"0": 2, "1": 0.5}}),
    "fitted.wire_dtype": ("int4", "bf16", "bf16 or int4"),
    "fitted.outer_lr": ("0.7", "0.7", "0.7"),
    "storage.stored": (1, 2, 3),
    "storage.error": ("", "full", "full"),
    "storage.rounds_wait": (False, True, True),
    "capture": (None, {"bytes": 5}, {"bytes": 5}),
    "merge_device.name": ("cuda:0", "cuda:1", "cuda:0, cuda:1"),
    "sites.timeline": ("t", "t", "t"),
    "sites.final": (True, False, False),
    "sites.awaits_weights": (None, True, True),
    "sites.stopping": (False, True, True),
    "sites.confirmed": ({"lyon.*": "w"}, {"oslo.*": "w"}, {"lyon.*": "w", "oslo.*": "w"}),
    "sites.asked_s": ({"lyon.*": 9.0}, {"lyon.*": 1.0, "oslo.*": 2.0}, {"lyon.*": 1.0, "oslo.*": 2.0}),
    "fragments": ([{"index": 1}], [{"index": p} for p in (0, 2, 3)], [{"index": p} for p in range(4)]),
}
OF_A_LEARNER: dict[str, tuple[Any, Any, Any]] = {
    "last_contact_s": (0.2, 0.1, 0.1),
    "loss": (3.0, 2.0, 3.0),
    "tokens_per_s": (7.0, 8.0, 8.0),
    "step_s": (0.4, 0.5, 0.5),
    "step": (100, 99, 100),
    "clock": (110, 109, 110),
    "tokens": (800, 792, 800),
    "in_rounds": (0.2, 1.0, 0.2),
    "upload_bytes_per_sync": (10.0, 30.0, 40.0),
    "download_bytes_per_sync": (20.0, 5.0, 25.0),
    "upload_s_per_sync": (1.0, 3.0, 4.0),
    "download_s_per_sync": (2.0, 0.5, 2.5),
    "versions": ([[0, 0], [1, 7]], [[2, 3], [0, 0], [2, 1]], [[2, 3], [1, 7], [2, 1]]),
    "merged_fraction": (0.5, 1.0, 0.875),
    "pending_tokens": (2, 5, 7),
    "finished": (True, False, True),
    "bad_payloads": (1, 1, 2),
    "outliers": (2, 1, 3),
    "lives": (3, 1, 3),
    "parts_connected": (1, 2, 1),
    "ledger.merged": (5, 6, 11),
}


def filled(base: Status, table: dict[str, tuple[Any, Any, Any]], column: int) -> Status:
    made = copy.deepcopy(base)
    for path, values in table.items():
        outer, _, inner = path.partition(".")
        made[outer] = (made.get(outer) or {}) | {inner: values[column]} if inner else values[column]
    return made


@pytest.fixture(scope="module")
def real() -> Status:
    with (
        diloco.Syncer(preset="none", sync_every=20, shutdown_s=0.1) as syncer,
        diloco.Learner(torch.nn.Linear(2, 2), syncer.endpoint),
    ):
        return syncer.status()


@pytest.fixture
def shards(real: Status) -> list[Status]:
    row = real["learners"][0] | {"id": "a", "state": "live"}
    own = [{"shard": [index, 2], "waiting": "", "learners": [filled(row, OF_A_LEARNER, index)]} for index in (0, 1)]
    return [filled(real, OF_THE_RUN, index) | own[index] for index in (0, 1)]


def page_of(shards: list[Status]) -> Status:
    answers = [(json.dumps(shard), "") if shard else ("", "silent") for shard in reversed(shards)]
    return json.loads(light.RunView().update(answers, 0.0))


@pytest.fixture
def both(monkeypatch: pytest.MonkeyPatch) -> Both:
    """both(shards): diloco.status() and the page's view. An empty shard does not answer."""

    def ask(shards: list[Status]) -> tuple[Status, Status]:
        def answer(address: str, *_: object) -> str:
            if shard := shards[ADDRESSES.index(address)]:
                return json.dumps(shard)
            raise ConnectionError("silent")

        monkeypatch.setattr(light, "query_status", answer)
        return diloco.status(",".join(ADDRESSES)), page_of(shards)

    return ask


def test_a_new_key_of_the_status_needs_a_rule(real: Status) -> None:
    def others(status: Status, table: dict[str, Any]) -> set[str]:
        return status.keys() - {path.partition(".")[0] for path in table}

    of_all_shards = {"mode", "quorum", "settings", "release"}
    assert others(real, OF_THE_RUN) == of_all_shards | {"shard", "learners", "rounds", "waiting", "data"}
    identity = {"id", "incarnation", "host", "pid", "ranks", "parts", "script"}
    assert others(real["learners"][0], OF_A_LEARNER) == identity | {
        "state",
        "suspect",
        "loss_finite",
        "scalable",
        "evaluating",
        "rate_scale",
    }


def test_every_key_is_combined_by_its_rule(both: Both, shards: list[Status]) -> None:
    status, _ = both(shards)
    assert status.keys() == shards[0].keys() - {"shard"} | {"shards"}
    for found, table in ((status, OF_THE_RUN), (status["learners"][0], OF_A_LEARNER)):
        for path, (_, _, wanted) in table.items():
            outer, _, inner = path.partition(".")
            value = found[outer][inner] if inner else found[outer]
            assert (value, type(value)) == (wanted, type(wanted)), path
    counts = {
        "run_tokens": shards[1]["run_tokens"],
        "epoch": 2,
        "uptime_s": 30.0,
        "rounds_merged": 30,
        "fragments": 3,
        "rss_bytes": 20,
    }
    assert (
        status["shards"][1] == {"index": 1, "address": ADDRESSES[1], "error": "", "bytes": shards[1]["bytes"]} | counts
    )


def test_the_page_shows_the_same_values(both: Both, shards: list[Status]) -> None:
    _, page = both(shards)
    assert (page["tokens"], page["rounds_merged"], page["sync_interval_s"]) == (800, 40, 10.0)
    assert page["fitted"] == {"wire_dtype": ["bf16", "int4"], "outer_lr": ["0.7"]}
    wanted = {"state": "late", "step": 100, "loss": 3.0, "tokens_per_s": 8.0, "in_rounds": 0.2, "link_use": 0.4}
    assert page["learners"][0].items() >= wanted.items()


def test_a_learner_that_one_shard_suspects_is_an_outlier(both: Both, shards: list[Status]) -> None:
    shards[0]["learners"][0]["suspect"] = True
    status, page = both(shards)
    assert status["learners"][0]["suspect"] and page["learners"][0]["state"] == "outlier"


def test_a_shard_that_has_lost_a_learner_does_not_make_it_late(both: Both, shards: list[Status]) -> None:
    shards[0]["learners"][0] |= {"state": "gone", "in_rounds": 0.0, "last_contact_s": 0.0}
    status, page = both(shards)
    assert status["learners"][0].items() >= {"state": "live", "in_rounds": 1.0}.items()
    assert page["learners"][0].items() >= {"state": "training", "in_rounds": 1.0}.items()


@pytest.mark.parametrize(("times", "whole_s"), [((3.0, 4.0), 7.0), ((6.0, 7.0), 10.0), ((29.0, 31.0), 31.0)])
def test_shards_that_fill_a_link_together_each_measure_the_whole_sync(
    both: Both, shards: list[Status], times: tuple[float, float], whole_s: float
) -> None:
    for shard, seconds in zip(shards, times, strict=True):  # The interval is 10 s.
        shard["learners"][0]["download_s_per_sync"] = seconds
    assert both(shards)[0]["learners"][0]["download_s_per_sync"] == whole_s


def test_an_earlier_incarnation_counts_only_in_the_sums_over_incarnations(both: Both, shards: list[Status]) -> None:
    shards[0]["learners"][0] |= {"state": "stalled", "incarnation": "0123"}
    status, page = both(shards)
    wanted = {"step": 99, "finished": False, "upload_s_per_sync": 3.0, "in_rounds": 1.0, "outliers": 3, "lives": 3}
    assert status["learners"][0].items() >= wanted.items()
    assert page["learners"][0].items() >= {"step": 99, "link_use": 0.3, "in_rounds": 1.0}.items()


@pytest.mark.parametrize(
    ("texts", "wanted"), [(("x", "x"), "x"), (("", "y"), "shard 1: y"), (("x", "y"), "shard 0: x; shard 1: y")]
)
def test_the_shards_that_wait_are_named(both: Both, shards: list[Status], texts: tuple[str, str], wanted: str) -> None:
    shards[0]["waiting"], shards[1]["waiting"] = texts
    status, page = both(shards)
    assert (status["waiting"], page["limit"]["sentence"]) == (wanted, f"The syncer is waiting: {wanted}.")


def test_the_open_rounds_of_all_shards_count(both: Both, shards: list[Status]) -> None:
    shards[0]["rounds"] = [{"round": 8, "age_s": 3.0, "waiting_for": ["b"]}]
    shards[1]["rounds"] = [{"round": 5, "age_s": 40.0, "waiting_for": ["a"]}]
    status, page = both(shards)
    assert [row["round"] for row in status["rounds"]] == [5, 8]
    assert "waited 40 s for learner 'a'" in page["limit"]["sentence"]


def test_a_silent_shard_is_named_and_left_out(both: Both, shards: list[Status]) -> None:
    status, page = both([{}, shards[1]])
    assert status["shards"][0] == {"index": 0, "address": ADDRESSES[0], "error": "silent"}
    assert status["waiting"] == "shard 0: silent" and "1 of 2 syncer shards: silent" in page["limit"]["sentence"]
    assert status["rounds_merged"] == page["rounds_merged"] == 30


@pytest.mark.parametrize("damage", [{"memory": 3}, {"frames": {"out": "many"}}, {"fragments": [1]}])
def test_the_page_names_answers_that_cannot_be_combined(shards: list[Status], damage: Status) -> None:
    assert "not the status of a diloco syncer" in page_of([shards[0], shards[1] | damage])["limit"]["sentence"]
