"""`diloco simulate table`."""

from __future__ import annotations

import json
import subprocess
from pathlib import Path
from typing import Any

import pytest
from launch import run_diloco

from diloco._lab.native import _C_lab
from diloco._lab.simulate import goodput, parameters, published
from diloco._lab.simulate.command import run_table
from diloco._lab.simulate.core import decoupled
from diloco._lab.simulate.goodput import closed_form

DOCS = Path(__file__).resolve().parents[3] / "docs"


def run(*arguments: str | Path) -> subprocess.CompletedProcess[str]:
    return run_diloco("simulate", *arguments)


def differences_of_the_closed_form(**more: Any) -> list[float]:
    out = []
    for (system, m), row in published.TABLE_1A.items():
        for chips, paper in zip(published.CHIPS, row, strict=True):
            hours = goodput.hours_of(chips, m)
            out.append(abs(closed_form(chips, m, hours, elastic=system != "non_elastic", **more) - paper))
    return out


def test_the_closed_form_gives_table_1a() -> None:
    differences = differences_of_the_closed_form()
    assert len(differences) == 30
    assert max(differences) <= 4.5 and sum(differences) / 30 <= 1.2


def test_without_returns_the_table_breaks() -> None:
    differences = differences_of_the_closed_form(returns=False)
    assert sum(difference > 5.0 for difference in differences) >= 5
    assert sum(differences) / 30 > 1.5


def test_cells_of_table_1a_come_from_the_core() -> None:
    rows = {("elastic", 1): [(2_400_000, 40.0)], ("decoupled", 8): [(2_400_000, 80.0)]}
    (parallel,), (cell,) = goodput.cells(rows, 1, 0)
    assert parallel["pass"] and "core_events" not in parallel
    assert (cell["system"], cell["learners"], cell["pass"]) == ("decoupled", 8, True)
    assert cell["hours"] >= 4.0 and cell["failures"] >= 100
    assert cell["core_events"] > 100_000
    assert cell["goodput"] - 1.0 < cell["merged_goodput"] <= cell["goodput"]
    assert abs(cell["goodput"] - cell["closed_form"]) < 3.0
    assert cell["uptime"] >= 99.9
    assert cell["goodput"] > parallel["goodput"] + 20.0


def test_every_cell_has_four_hours_and_a_hundred_failures() -> None:
    for _, m in published.TABLE_1A:
        for chips in published.CHIPS:
            hours = goodput.hours_of(chips, m)
            expected = hours * 3600.0 * chips / parameters.YEAR_S * 0.9
            assert hours >= 4.0 and (expected >= 100.0 or hours * m >= 32.0)
            assert expected * closed_form(chips, m, hours) / 100.0 >= 90.0


def without_the_cores(spec: dict[str, Any]) -> dict[str, float]:
    """Goodput follows from the failures alone, so those are sampled and nothing is merged."""
    incarnations = [goodput.goodput(one["failures"], spec["horizon_s"], one["seed"]) for one in spec["learners"]]
    result = dict.fromkeys(("uptime", "core_events", "merged_goodput", "outer_progress", "merges", "members"), 0.0)
    result["goodput"] = sum(incarnation["goodput"] for incarnation in incarnations) / len(incarnations)
    result["failures"] = sum(incarnation["failures"] for incarnation in incarnations)
    return result


def test_the_table_is_printed_and_written(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    """The soak gives these runs to the cores. Without them nothing is merged, so the checks of the merges fail."""
    monkeypatch.setattr(goodput, "run_all", lambda specs, _workers: list(map(without_the_cores, specs)))
    assert run_table("1a", json_file=str(tmp_path / "report.json")) == 1
    shown, report = capsys.readouterr().out, json.loads((tmp_path / "report.json").read_text())
    assert "pass  30 of 30 cells within 5 points" in shown and "FAIL  the core has merged all of the work" in shown
    failed = [check["text"] for check in report["checks"] if not check["pass"]]
    assert len(failed) == 3 and all(text.startswith("control: K = M = 8") for text in failed[1:])
    assert {"schema", "command", "commit", "machine", "seed", "software"} <= set(report)
    assert [cell["paper"] for cell in report["cells"][-5:]] == [99, 98, 96, 93, 86]
    assert report["parameters"]["repair_s"]["origin"] == "calibrated"


def test_every_parameter_says_where_it_is_from() -> None:
    for name, parameter in parameters.PARAMETERS.items():
        assert parameter.origin in ("published", "calibrated", "chosen"), name
        assert len(parameter.reason) > 20, name


@pytest.mark.parametrize(
    ("arguments", "words"),
    [
        (("table", "1b"), "no table 1b; expected 1a"),
        (("table", "1a", "--json", "/no/such/file.json"), "cannot be written"),
    ],
)
def test_bad_arguments_are_refused_in_a_sentence(arguments: tuple[str, ...], words: str) -> None:
    done = run(*arguments)
    assert done.returncode == 2 and words in done.stderr and done.stderr.count("\n") == 1


@pytest.mark.parametrize("seed", range(4))
def test_the_jitter_of_steps_gives_no_goodput_above_all_the_time(seed: int) -> None:
    learners = [{"step_s": 1.0, "jitter": 0.5}] * 2
    found = decoupled({"settings": {}, "learners": learners, "horizon_s": 200.0, "seed": seed})
    assert 0.99 < found["goodput"] <= 1.0 and found["merged_goodput"] <= found["goodput"]


def test_the_page_has_every_calibrated_number() -> None:
    page = (DOCS / "results" / "lab.md").read_text()
    for name in ("downscale_s", "upscale_s", "restart_s", "repair_s"):
        assert f"{parameters.value(name):g} s" in page, name


@pytest.mark.parametrize(
    ("function", "spec", "words"),
    [
        (
            _C_lab.lab_decoupled,
            {"settings": {"sync_every": "0"}, "learners": [], "horizon_s": 1, "seed": 0},
            "sync_every",
        ),
        (_C_lab.lab_goodput, {"failures": {"chips": 10, "chip": 1}, "horizon_s": 1, "seed": 0}, "'chip' is unknown"),
        (_C_lab.lab_goodput, [], "lab:"),
    ],
)
def test_the_models_refuse_what_they_do_not_know(function: Any, spec: Any, words: str) -> None:
    with pytest.raises(ValueError, match=words):
        function(json.dumps(spec))
