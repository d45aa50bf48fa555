"""The lab: `diloco simulate table` and `diloco simulate run`."""

from __future__ import annotations

import json
import math
import subprocess
from pathlib import Path
from typing import Any

import pytest
from launch import run_diloco, run_python

from diloco._lab.native import _C_lab
from diloco._lab.simulate import bandwidth, goodput, hetero, parameters, published, scavenge
from diloco._lab.simulate.command import TABLES, run_table
from diloco._lab.simulate.config import FIELDS, with_defaults
from diloco._lab.simulate.core import decoupled
from diloco._lab.simulate.fleet import fleet_failures, pauses
from diloco._lab.simulate.goodput import closed_form
from diloco._lab.simulate.table import text
from diloco.sim import LearnerSpec, VirtualCluster

DOCS = Path(__file__).resolve().parents[3] / "docs"


def run(*arguments: str | Path) -> subprocess.CompletedProcess[str]:
    return run_diloco("simulate", *arguments)


# ---- failures and goodput ----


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


def test_a_table_without_returns_or_with_a_larger_quorum(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(goodput, "LEAST_HOURS", 1.0)
    monkeypatch.setattr(goodput, "LEARNER_HOURS", 1.0)
    rows = {("decoupled", 4): [(2_400_000, None)]}
    ((plain,),) = goodput.cells(rows, 0, 0)
    assert plain["pass"] is None  # There is no figure to compare it with.
    ((lasting,),) = goodput.cells(rows, 0, 0, goodput.Switches(returns=False))
    ((patient,),) = goodput.cells(rows, 0, 0, goodput.Switches(quorum=8))
    assert lasting["goodput"] > plain["goodput"] + 3.0 and lasting["closed_form"] > plain["closed_form"] + 3.0
    assert patient["outer_progress"] < plain["outer_progress"] - 10.0
    assert patient["members"] == 4.0 and plain["members"] < 4.0


def test_every_cell_has_four_hours_and_a_hundred_failures() -> None:
    for _, m in published.TABLE_1A:
        for chips in published.CHIPS:
            hours = goodput.hours_of(chips, m)
            expected = hours * 3600.0 * chips / parameters.YEAR_S * 0.9
            assert hours >= 4.0 and (expected >= 100.0 or hours * m >= 32.0)
            assert expected * closed_form(chips, m, hours) / 100.0 >= 90.0


def without_the_cores(spec: dict[str, Any]) -> dict[str, float]:
    """Goodput follows from the failures alone, so those are sampled and nothing is merged."""
    lives = [goodput.goodput(one["failures"], spec["horizon_s"], one["seed"]) for one in spec["learners"]]
    result = dict.fromkeys(("uptime", "core_events", "merged_goodput", "outer_progress", "merges", "members"), math.nan)
    result["goodput"] = sum(life["goodput"] for life in lives) / len(lives)
    result["failures"] = sum(life["failures"] for life in lives)
    return result


def test_table_11_and_the_length_of_its_cells(monkeypatch: pytest.MonkeyPatch) -> None:
    """Its runs are a column of table 1a, which `make soak` gives to the cores."""

    def run_all(specs: list[dict[str, Any]], _workers: int) -> list[dict[str, float]]:
        chips = published.CHIPS[3]
        assert specs == [goodput.decoupled_spec(chips, m, 0, goodput.hours_of(chips, m)) for m in (2, 4, 8, 16)]
        return list(map(without_the_cores, specs))

    monkeypatch.setattr(goodput, "run_all", run_all)
    table = goodput.table_11(0, 0)
    assert table.ok, text(table, "goodput", 1)
    assert [cell["paper"] for cell in table.cells] == [70, 82, 88, 93]
    assert goodput.long_enough(table).ok
    table.cells[0]["failures"] = 99
    assert not goodput.long_enough(table).ok


def test_the_worst_cell_of_table_1b_and_its_picture(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    monkeypatch.setattr(published, "CHIPS", (2_400_000,))
    worst = {key: published.TABLE_1B[key][-1:] for key in (("elastic", 1), ("decoupled", 4))}
    monkeypatch.setattr(published, "TABLE_1B", worst)
    report, picture = tmp_path / "report.json", tmp_path / "picture.png"
    assert run_table("1b", json_file=str(report), picture=str(picture)) == 0
    parallel, decoupled = json.loads(report.read_text())["cells"]
    assert parallel["uptime"] < 50.0 and decoupled["uptime"] >= 99.0
    assert (parallel["paper"], decoupled["paper"], decoupled["difference"]) == (42, 99, decoupled["uptime"] - 99)
    assert {"system", "learners", "chips", "goodput", "paper", "core_events", "merged_goodput"} <= set(decoupled)
    assert picture.read_bytes().startswith(b"\x89PNG")


def test_every_parameter_says_where_it_is_from() -> None:
    for name, parameter in parameters.PARAMETERS.items():
        assert parameter.origin in ("published", "calibrated", "chosen"), name
        assert len(parameter.reason) > 20, name


def test_one_fleet_fails_alike_however_it_is_grouped() -> None:
    horizon = 200 * 3600.0
    failures = fleet_failures(1.2e6, horizon, 3)
    for m in (1, 4):
        stopped = sum(end - start for i in range(m) for start, end in pauses(failures, i, m, horizon))
        spec = {"failures": parameters.failures(1.2e6 / m), "horizon_s": horizon, "seed": 0}
        expected = json.loads(_C_lab.lab_goodput(json.dumps(spec)))["closed_form_training"]
        assert 1.0 - stopped / m / horizon == pytest.approx(expected, abs=0.01)
        for start, end in pauses(failures, 0, m, horizon):
            assert 0.0 <= start < end <= horizon


def test_unequal_learners(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(hetero, "HOURS", 0.3)
    table = hetero.table_hetero(0, 0)
    assert table.ok, text(table, "goodput", 1)
    k8, k1, grace = table.cells
    assert k8["members"] == 8.0 and k1["members"] < 6.0 and grace["members"] > 7.9


def test_scavenged_compute(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(scavenge, "STEPS", 1500)
    table = scavenge.table_scavenge(0, 0)
    assert len(table.cells) == 10
    assert table.ok, text(table, "time", 3)
    assert all(abs(cell["time"] - cell["closed_form"]) < 0.06 for cell in table.cells)


# ---- bandwidth ----


def test_bandwidth_is_that_of_the_papers() -> None:
    table = bandwidth.table_bandwidth(0, 0)
    assert len(table.cells) == 75
    assert table.ok, text(table, "gbit_per_s", 1)
    assert sum(abs(cell["difference"]) <= 1 for cell in table.cells) >= 68
    assert any("3.3 Gbit/s in each direction" in note for note in table.notes)
    assert bandwidth.table_scaling(0, 0).ok


def test_nothing_but_the_share_of_the_parameters_is_calibrated() -> None:
    cells = [
        abs(bandwidth.steps_apart(ours, paper))
        for size, rows in published.TABLE_4.items()
        for name, figures in rows.items()
        for ours, paper in zip(
            bandwidth.needed(bandwidth.job(published.MODELS[size], bandwidth.METHODS[name], 1.0)), figures, strict=True
        )
    ]
    assert sum(cell <= 1 for cell in cells) >= 68 and max(cells) <= 2


def test_five_billion_parameters_need_little() -> None:
    assert bandwidth.fragment_gbit(5e9, 16, 24, 2, 1.0) == pytest.approx(1.667, abs=0.001)


def test_a_step_of_the_grid() -> None:
    assert bandwidth.steps_apart(bandwidth.GRID[10], bandwidth.GRID[10]) == 0
    assert bandwidth.steps_apart(bandwidth.GRID[30], bandwidth.GRID[28]) == 2
    assert bandwidth.steps_apart(0.1758, 0.2) == bandwidth.steps_apart(0.2121, 0.2) == 0  # both are printed as 0.2
    assert bandwidth.steps_apart(math.inf, 5.0) == 50


# ---- the command ----


def test_a_table_is_printed_drawn_and_written(tmp_path: Path) -> None:
    report, picture = tmp_path / "report.json", tmp_path / "picture.png"
    done = run("table", "bandwidth", "--json", report, "--picture", picture)
    assert done.returncode == 0, done.stderr
    assert "75 of 75 cells within one step" in done.stdout
    assert picture.read_bytes().startswith(b"\x89PNG")
    written = json.loads(report.read_text())
    assert {"schema", "command", "commit", "machine", "seed", "software"} <= set(written)
    assert written["pass"] and len(written["cells"]) == 75
    assert written["parameters"]["payload_share"]["origin"] == "calibrated"


def test_a_table_that_misses_says_so() -> None:
    done = run("table", "bandwidth-eager", "--json", "-")
    assert done.returncode == 1
    assert "FAIL" in done.stderr
    assert json.loads(done.stdout)["pass"] is False


@pytest.mark.parametrize(
    ("arguments", "words"),
    [
        (("table", "2c"), "no table 2c; expected one of 1a, 1b, 11, hetero"),
        (("table", "bandwidth", "--no-returns"), "go with tables 1a, 1b, 11, got bandwidth"),
        (("table", "1a", "--json", "/no/such/file.json"), "cannot be written"),
        (("table", "1a", "--picture", "x.nonsense"), "is no kind of picture"),
        (("run",), "expected --config FILE.toml, --trace FILE, or both"),
        (("run", "--config", "/no/such/file.toml"), "cannot read the config file /no/such/file.toml"),
    ],
)
def test_bad_arguments_are_refused_in_a_sentence(arguments: tuple[str, ...], words: str) -> None:
    done = run(*arguments)
    assert done.returncode == 2 and words in done.stderr and done.stderr.count("\n") == 1


# ---- a cluster of one's own ----

OWN: dict[str, dict[str, Any]] = {
    "fleet": {"chips": 65536, "chips_per_slice": 64, "mtbi_chip_s": 3.0e6},
    "model": {"parameters": 7e9, "tokens_per_step": 4e6},
    "run": {"learners": 4},
    "network": {"shards": 2},
    "simulate": {"hours": 1},
}


def toml_of(config: dict[str, dict[str, Any]], **changes: dict[str, Any]) -> str:
    sections = {name: config.get(name, {}) | changes.get(name, {}) for name in {**config, **changes}}
    return "\n".join(
        f"[{name}]\n" + "\n".join(f"{key} = {json.dumps(value)}" for key, value in fields.items())
        for name, fields in sections.items()
    )


def test_a_cluster_of_ones_own(tmp_path: Path) -> None:
    config, report, picture = tmp_path / "my.toml", tmp_path / "report.json", tmp_path / "picture.svg"
    config.write_text(toml_of(OWN))
    short_search = "from diloco.cli import main; from diloco._lab.simulate import own; own.SHORT_HOURS = 0.1; main()"
    done = run_python("-c", short_search, "simulate", "run", "--config", config, "--json", report, "--picture", picture)
    assert done.returncode == 0, done.stderr
    found = json.loads(report.read_text())
    assert abs(found["goodput"] - found["closed_form"]) < 5.0
    assert found["goodput"] - 2.0 < found["merged_goodput"] <= found["goodput"]
    assert found["uptime"] > 99.0
    assert found["tokens_per_day"] == pytest.approx(4e6 * 86400 * found["goodput"] / 100.0)
    assert found["gbit_per_s"]["up_sustained"] == pytest.approx(4.125 * 7e9 / 16 / 0.9e9, rel=0.05)
    goal = found["goal"]
    assert goal["reached"] and goal["learners"] > 4 and 1 <= goal["min_quorum"] <= goal["learners"]
    gains = [row["gain"] for row in found["sensitivity"]]
    assert len(gains) == 6 and gains == sorted(gains, reverse=True) and min(gains) > 0.0
    assert found["keeps_up"] and picture.stat().st_size > 1000
    assert "what to improve first" in done.stdout


def test_a_network_that_is_too_slow_is_said(tmp_path: Path) -> None:
    config = tmp_path / "my.toml"
    config.write_text(toml_of(OWN, network={"gbit_per_s": 1.0}, simulate={"hours": 0.2}, goal={"goodput": 10}))
    done = run("run", "--config", config)
    assert done.returncode == 0, done.stderr
    assert "instead of every 16. The first site's link bounds it" in done.stdout


@pytest.mark.parametrize("seed", range(4))
def test_the_jitter_of_steps_gives_no_goodput_above_all_the_time(seed: int) -> None:
    learners = [{"step_s": 1.0, "jitter": 0.5}] * 2
    found = decoupled({"settings": {}, "learners": learners, "horizon_s": 200.0, "seed": seed})
    assert 0.99 < found["goodput"] <= 1.0 and found["merged_goodput"] <= found["goodput"]


@pytest.mark.parametrize(
    ("changes", "words"),
    [
        ({"run": {"min_quorum": 5}}, "[run] min_quorum must be from 1 to learners = 4, got 5"),
        ({"run": {"sync_every": 0}}, "[run] sync_every must be a whole number at least 1 and at most 100000, got 0"),
        ({"run": {"overlap_steps": 17}}, "[run] overlap_steps must be from 0 to sync_every = 16, got 17"),
        ({"network": {"gbit_per_s": 0}}, "[network] gbit_per_s must be above 0 and at most 1e+06, got 0"),
        ({"fleet": {"downscale_s": -1}}, "[fleet] downscale_s must be at least 0, got -1"),
        ({"fleet": {"mtbi_chip_s": 0}}, "[fleet] mtbi_chip_s must be above 0, got 0"),
        ({"fleet": {"chips": "640"}}, "got '640'; write a number without quotes"),
        ({"fleet": {"chips": 128}}, "[fleet] chips must be at least learners * chips_per_slice = 256, got 128"),
        ({"fleet": {"repair": "sometimes"}}, "must be one of exponential, fixed, weibull, got 'sometimes'"),
        ({"fleet": {"chip": 1}}, "[fleet] chip is unknown; did you mean chips?"),
        ({"fleat": {"chips": 1}}, "section [fleat] is unknown; did you mean [fleet]?"),
        ({"goal": {"goodput": 100}}, "[goal] goodput must be above 0 and at most 99.99, got 100"),
        ({"model": {"step_s": "fast"}}, "[model] step_s must be above 0 and at most 86400, got 'fast'"),
        ({"simulate": {"hours": True}}, "[simulate] hours must be at least 0.1 and at most 1000, got True"),
    ],
)
def test_an_impossible_cluster_is_refused_with_the_range(changes: dict[str, dict[str, Any]], words: str) -> None:
    config = {name: OWN.get(name, {}) | changes.get(name, {}) for name in {**OWN, **changes}}
    with pytest.raises(ValueError, match=r"\[") as refused:
        with_defaults(config)
    assert words in str(refused.value)


def test_what_is_missing_is_named_and_everything_has_help() -> None:
    with pytest.raises(ValueError, match=r"\[fleet\] chips is missing; expected a whole number at least 1"):
        with_defaults({})
    assert all(field.help for fields in FIELDS.values() for field in fields.values())


def test_the_page_has_every_table_and_every_calibrated_number() -> None:
    page = (DOCS / "results" / "lab.md").read_text()
    assert all(f"`{name}`" in page for name in TABLES)
    for name in ("downscale_s", "upscale_s", "restart_s", "repair_s", "scavenged_churn_s", "scavenged_gather_s"):
        assert f"{parameters.value(name):g} s" in page, name
    assert "85 %" in page and parameters.value("payload_share") == 0.85


@pytest.mark.parametrize(
    ("function", "spec", "words"),
    [
        (
            _C_lab.lab_decoupled,
            {"settings": {"sync_every": "0"}, "learners": [], "horizon_s": 1, "seed": 0},
            "sync_every",
        ),
        (_C_lab.lab_goodput, {"failures": {"chips": 10, "chip": 1}, "horizon_s": 1, "seed": 0}, "'chip' is unknown"),
        (_C_lab.lab_bandwidth, {"layers": 2}, "parameters"),
        (_C_lab.lab_timeline, [], "lab:"),
    ],
)
def test_the_models_refuse_what_they_do_not_know(function: Any, spec: Any, words: str) -> None:
    with pytest.raises(ValueError, match=words):
        function(json.dumps(spec))


# ---- a recorded run ----


@pytest.fixture(scope="module")
def event_log(tmp_path_factory: pytest.TempPathFactory) -> Path:
    cluster = VirtualCluster(
        [LearnerSpec("a"), LearnerSpec("b", step_s=1.3, jitter=0.1), LearnerSpec("c", step_s=1.1)],
        preset="none",
        layout={f"w{i}": (4, 4) for i in range(6)},
        sync_every=12,
        num_fragments=6,
        delay_s=0.05,
    )
    cluster.run_until(300.0)
    cluster.kill_learner(1)
    cluster.run_until(360.0)
    cluster.start_learner(1)
    cluster.run_until(600.0)
    file = tmp_path_factory.mktemp("trace") / "events.jsonl"
    file.write_text("\n".join(cluster.records()) + "\n")
    return file


def test_a_recorded_run_is_replayed_as_it_was_and_otherwise(event_log: Path, tmp_path: Path) -> None:
    config, report = tmp_path / "other.toml", tmp_path / "report.json"
    config.write_text("[run]\nmin_quorum = 3\n")
    done = run("run", "--trace", event_log, "--config", config, "--json", report)
    assert done.returncode == 0, done.stderr
    found = json.loads(report.read_text())
    was, same, other = found["recorded"], *found["runs"]
    assert same["merges"] == pytest.approx(was["merges"], rel=0.02)
    assert same["members"] == pytest.approx(was["members"], abs=0.1)
    assert [round(one["step_s"], 1) for one in found["learners"]] == [1.0, 1.3, 1.1]
    assert [len(one["away"]) for one in found["learners"]] == [0, 1, 0]
    assert found["delay_s"] == pytest.approx(0.05, abs=0.02)
    assert other["merges"] < 0.9 * same["merges"] and other["members"] == 3.0


@pytest.mark.parametrize(
    ("damage", "words"),
    [
        (lambda text: text[: len(text) // 2], "is torn or no event of a syncer's log"),
        (lambda text: text[:-1], "is torn: it has no end of line"),
        (lambda text: "name = 1\n", "line 1 is torn or no event"),
        (lambda text: text.split("\n", 1)[1], "line 1 is not the start of a syncer's event log"),
        (lambda text: text.replace('"answer_s"', '"answer"', 1), "a line of event merge at"),
        (lambda text: "\n".join(text.split("\n")[:6]) + "\n", "too short to be replayed"),
        (lambda text: text.replace("\n", "\n{}\n", 1), "line 2 is torn or no event"),
        (lambda text: "", "line 1 is not the start"),
    ],
)
def test_a_torn_or_foreign_trace_is_refused_with_the_line(
    event_log: Path, tmp_path: Path, damage: Any, words: str
) -> None:
    from diloco._lab.simulate.trace import analyse_trace

    file = tmp_path / "bad.jsonl"
    file.write_text(damage(event_log.read_text()))
    with pytest.raises(ValueError, match=r"line|event log") as refused:
        analyse_trace(file, {}, 0, 1)
    assert words in str(refused.value)


def test_a_trace_takes_settings_and_nothing_else(event_log: Path) -> None:
    from diloco._lab.simulate.trace import analyse_trace

    for given, words in (
        ({"fleet": {"chips": 8}}, "section [fleet] is unknown"),
        ({"run": {"learners": 4}}, "learners must be left out"),
        ({"run": {"min_quorum": 4}}, "min_quorum must be from 1 to the learners of the trace, 3, got 4"),
        ({"network": {"gbit_per_s": 4}}, "gbit_per_s must be left out"),
    ):
        with pytest.raises(ValueError, match=r".") as refused:
            analyse_trace(event_log, given, 0, 1)
        assert words in str(refused.value)
