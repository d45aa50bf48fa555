"""The demo's report and picture on an invented run; and the options it refuses before starting anything."""

from __future__ import annotations

import json
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest
from demo_record import FRAGMENTS, good_record
from matplotlib.image import imread

from diloco._lab.demo import checks, picture, report
from diloco._lab.demo.margin import summary
from diloco._lab.demo.plan import FREE_STEPS
from diloco._lab.demo.record import DemoRecord, Paired
from diloco._lab.demo.run import DemoOptions, check_options, run_demo


def built(record: DemoRecord) -> dict[str, Any]:
    return json.loads(json.dumps(report.build(record, checks.run_checks(record), "diloco demo"), allow_nan=False))


def test_the_report_has_the_common_and_the_promised_keys() -> None:
    values = built(good_record())
    common = {"schema", "command", "commit", "machine", "seed", "software", "ledger", "rounds", "kills"}
    promised = {"checks", "loss", "merged_fraction", "blocked_fraction", "kill", "bytes_on_wire", "fragment_versions"}
    assert common | promised <= values.keys()
    assert values["rounds"] == 59 and values["kills"] == 1
    assert {"start", "end", "alone"} <= values["loss"].keys()
    assert values["ledger"].keys() == {"processed", "merged", "outstanding", "in_flight", "discarded"}
    assert all(check.keys() >= {"ok", "value", "limit"} for check in values["checks"].values())
    kill = {"learner", "pid", "signal", "at_s", "back_at_s", "merged_again_at_s", "peers_longest_call_ratio"}
    assert kill <= values["kill"].keys()
    assert values["kill"]["signal"] == 9
    assert values["fragment_versions"] == [[1, 15]] * FRAGMENTS
    assert values["merged_fraction"]["learner-3"] == 0.94
    assert values["bytes_on_wire"] == {"in": 1000, "out": 2000}
    assert values["software"].keys() >= {"diloco", "python", "torch"}


def test_the_report_and_the_screen_compare_with_data_parallel() -> None:
    values = built(good_record())
    assert values["preset"] == "auto"
    assert values["loss"]["data_parallel"] == 2.2 and len(values["loss"]["data_parallel_curve"]) == 16
    assert values["data_parallel"]["tokens"] == values["tokens"] == sum(one["tokens"] for one in values["learners"])
    assert values["data_parallel"]["relative_gap"] == pytest.approx(0.02 / 2.2)
    rows = [line.split() for line in report.screen(values).splitlines()]
    assert ["DiLoCo,", "preset", "auto", "172032", "2.220"] in rows
    assert ["data-parallel", "172032", "2.200"] in rows
    assert ["one", "learner", "alone", "61440", "2.310"] in rows


def test_the_paired_overhead_is_reported_and_decides_no_check() -> None:
    values = built(replace(good_record(), paired=Paired((0.102,) * 30, (0.1,) * 30, (0.0001,) * 30, FREE_STEPS)))
    assert values["paired"] == pytest.approx({"overhead": 0.02, "standard_error": 0.0, "pairs": 30})
    assert values["ok"] and "paired" not in values["checks"]["blocked"]["text"]
    assert "measured, not checked: a step with DiLoCo takes +2.00%" in report.screen(values)


def test_an_outlier_does_not_move_the_paired_overhead() -> None:
    bare = [0.1] * 30
    wrapped = [0.1002 + 0.00001 * (i % 2) for i in range(29)] + [5.0]
    overhead, error = report.paired_overhead(Paired(tuple(wrapped), tuple(bare), ()))
    assert overhead == pytest.approx(0.002, abs=0.0002)
    assert 0 <= error < 0.001


def test_the_report_of_a_broken_run_is_still_json() -> None:
    record = replace(DemoRecord(seed=0, steps=60), reference="learner-0", processes=good_record().processes)
    values = built(record)
    assert values["ok"] is False and values["kills"] == 0 and values["kill"] is None
    assert values["loss"]["end"] is None


def test_the_screen_names_every_check_and_every_learner() -> None:
    record = good_record()
    record.losses.end = 3.0
    text = report.screen(built(record))
    assert "FAIL better_than_alone" in text and "ok   ledger_exact" in text
    assert all(name in text for name in record.learners())
    assert "(1 restart)" in text and "% lost" in text


@pytest.mark.parametrize("name", ["picture.png", "picture.svg", "picture"])
def test_the_picture_is_drawn(tmp_path: Path, name: str) -> None:
    picture.draw(good_record(), str(tmp_path / name))
    head = (tmp_path / name).read_bytes()[:100]
    assert head.startswith(b"\x89PNG") or b"<?xml" in head


def test_the_picture_shows_both_baselines() -> None:
    from matplotlib.figure import Figure

    record, axis = good_record(), Figure().add_subplot()
    picture.over_tokens(axis, record)
    drawn = {line.get_label(): line.get_xydata().tolist() for line in axis.get_lines()}
    for label, curve in (
        ("DiLoCo, global weights", record.losses.curve),
        ("data-parallel on the same tokens", record.losses.data_parallel_curve),
        ("one learner alone", record.losses.alone_curve),
    ):
        assert drawn[label] == [[point.tokens / 1e6, point.loss] for point in curve]


def test_the_picture_of_an_empty_run_is_drawn(tmp_path: Path) -> None:
    picture.draw(DemoRecord(seed=0, steps=60), str(tmp_path / "picture.png"))
    assert imread(tmp_path / "picture.png")[..., :3].std() > 0


@pytest.mark.parametrize(
    ("options", "words"),
    [
        (DemoOptions(json="/nonexistent/report.json"), "--json /nonexistent/report.json"),
        (DemoOptions(picture="/nonexistent/p.png"), "--picture /nonexistent/p.png"),
        (DemoOptions(keep=__file__), "cannot be made"),
        (DemoOptions(steps=10), "--steps 10"),
        (DemoOptions(margin_seeds=1), "--margin-seeds 1"),
    ],
)
def test_options_are_refused_before_anything_starts(
    options: DemoOptions, words: str, capsys: pytest.CaptureFixture[str]
) -> None:
    assert run_demo(options) == 2
    assert words in capsys.readouterr().err


def test_a_refused_report_leaves_no_file(tmp_path: Path) -> None:
    report_path = tmp_path / "report.json"
    assert run_demo(DemoOptions(json=str(report_path), picture="/nonexistent/p.png")) == 2
    assert not report_path.exists()


def test_an_earlier_report_is_not_emptied_by_the_test_of_its_name(tmp_path: Path) -> None:
    path = tmp_path / "report.json"
    path.write_text("before")
    check_options(DemoOptions(json=str(path)))
    assert path.read_text() == "before"


def test_a_link_to_a_future_report_survives_the_test_of_its_name(tmp_path: Path) -> None:
    link = tmp_path / "latest.json"
    link.symlink_to("report.json")
    check_options(DemoOptions(json=str(link)))
    assert list(tmp_path.iterdir()) == [link]


@pytest.mark.parametrize(("seeds", "place"), [(0, "."), (2, "seed-0")])
def test_the_directory_of_an_earlier_demo_is_refused(
    tmp_path: Path, capsys: pytest.CaptureFixture[str], seeds: int, place: str
) -> None:
    (tmp_path / place / "run").mkdir(parents=True)
    assert run_demo(DemoOptions(keep=str(tmp_path), margin_seeds=seeds)) == 2
    assert "has the files of an earlier run" in capsys.readouterr().err


def test_margin_over_seeds() -> None:
    values = summary([{"margin": 0.10}, {"margin": 0.12}, {"margin": 0.11}])
    assert values["margin"] == pytest.approx(0.11)
    assert values["spread"] == pytest.approx(0.01)
    assert values["ratio"] == pytest.approx(11)
