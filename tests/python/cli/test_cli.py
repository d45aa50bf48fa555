"""The `diloco` command."""

from __future__ import annotations

import io
import json
import os
import re
import signal
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest
import torch
from launch import output_of, run_program, run_python
from launch import run_diloco as run
from launched import until
from rich.console import Console
from toys import QUICK, dead_address, small_model

import diloco
from diloco._base.display.units import duration, size
from diloco._base.light import light
from diloco._base.old_python import code_command
from diloco.cli.status import fragment_row, headlines, render


@pytest.fixture
def running() -> Iterator[diloco.Syncer]:
    with (
        diloco.Syncer(**QUICK, shutdown_s=0.5) as syncer,
        diloco.Learner(small_model(), syncer.endpoint, learner_id="learner-a") as learner,
    ):
        learner.step(tokens=5)
        until(lambda: syncer.status()["ledger"]["processed"])
        yield syncer


def test_version_names_everything() -> None:
    done = run("--version", cold=True)
    assert done.returncode == 0
    assert f"diloco {diloco.__version__} (protocol 14, torch {torch.__version__}, libzmq 4." in done.stdout
    assert "pybind11 internals" in done.stdout
    kernels = torch._C._dispatch_has_kernel_for_dispatch_key("diloco::rda_merge", "CUDA")
    assert done.stdout.endswith(f"), {'with' if kernels else 'without'} CUDA kernels\n")
    assert "curve" in done.stdout


def test_help_lists_the_verbs() -> None:
    done = run("--help")
    assert done.returncode == 0
    for verb in ("demo", "doctor", "syncer", "status", "audit"):
        assert verb in done.stdout
    assert " Commands " not in done.stdout  # the panel of those without a purpose


def test_the_help_of_launch_begins_with_a_first_run() -> None:
    text = run("launch", "--help").stdout
    assert "─ Options ─" not in text  # the panel of those without a purpose
    first = re.findall(r"(?m)^│ (--[\w-]+)", text.partition("What is trained")[0])
    assert first == ["--trainer", "--learners", "--out", "--listen", "--join", "--module"]


@pytest.mark.parametrize("verb", ["syncer", "audit", "demo", "doctor", "status"])
def test_every_verb_explains_itself(verb: str) -> None:
    done = run(verb, "--help")
    assert done.returncode == 0, done.stderr
    assert f"diloco {verb}" in done.stdout


@pytest.mark.parametrize("words", ["", "launch", "bench merge"])
def test_a_flag_shows_no_value_in_the_help(words: str) -> None:
    assert re.search(r"--help +Show this message", run(*words.split(), "--help").stdout)


def test_syncer_help_has_every_setting() -> None:
    text = run("syncer", "--help").stdout
    for info in light.settings_table():
        assert "--" + info.name.replace("_", "-") in text


def test_status_without_a_terminal_is_plain(running: diloco.Syncer, tmp_path: Path) -> None:
    file = tmp_path / "status.json"
    done = run("status", running.endpoint, "--json", file, cold=True)
    assert done.returncode == 0, done.stderr
    assert "\x1b" not in done.stdout
    assert f"syncer {running.endpoint}: decoupled, quorum 1" in done.stdout
    assert re.search(r"learner=learner-a state=training step=1 ", done.stdout)
    assert "tokens: 5 trained; " in done.stdout
    status = json.loads(file.read_text())
    assert status["learners"][0]["id"] == "learner-a"
    keys = {"epoch", "learners", "fragments", "rounds", "waiting", "ledger", "bytes", "memory", "timings", "effective"}
    assert keys <= status.keys()


def test_status_on_a_terminal_is_a_table(running: diloco.Syncer) -> None:
    console = Console(force_terminal=True, width=160, record=True, file=open(os.devnull, "w"))  # noqa: SIM115
    render(running.endpoint, running.status(), console)
    text = console.export_text()
    assert "learners (1)" in text
    assert re.search(r"\nlearner-a +training +1 ", text)


def test_status_fits_a_screen_and_has_the_fragments_behind_a_flag(running: diloco.Syncer) -> None:
    console = Console(force_terminal=True, record=True, width=80, file=io.StringIO())
    render("a:1", (status := running.status()) | {"learners": 8 * status["learners"]}, console)
    assert len((text := console.export_text()).splitlines()) < 24 and "fragment" not in text
    assert "fragment=0 version=" in run("status", running.endpoint, "--all").stdout


def test_status_shows_an_open_round(running: diloco.Syncer, capsys) -> None:
    one = {"round": 3, "fragment": 1, "clock": 8, "age_s": 2, "text": "waits"}
    one |= {"complete": 1, "pulled": ["a", "b"], "waiting_for": ["b"]}
    render("a:1", running.status() | {"rounds": [one]}, Console(force_terminal=False), is_whole=True)
    assert "round=3 fragment=1 clock=8 age=2.0 s complete=1 pulled=2 waiting for=b" in capsys.readouterr().out


def test_status_names_preset_and_trigger() -> None:
    with diloco.Syncer(preset="async", shutdown_s=0.1) as syncer, diloco.Learner(small_model(), syncer.endpoint):
        status = syncer.status()
    lines = headlines("a:1", status)
    assert lines[0].startswith("syncer a:1: preset async, decoupled, trigger arrival, quorum 1")
    assert {fragment_row(one, status["settings"])["due"] for one in status["fragments"]} == {"-"}


def test_status_shows_the_unmerged_tokens_of_an_ended_process_as_lost() -> None:
    with diloco.Syncer(preset="none", sync_every=1000, num_fragments=2, shutdown_s=0.1) as syncer:

        def shows(line: str) -> None:
            until(lambda: line in headlines("a:1", syncer.status()), lambda: str(headlines("a:1", syncer.status())))

        with diloco.Learner(small_model(), syncer.endpoint, learner_id="a") as learner:
            learner.step(tokens=10)
            shows("tokens: 10 trained; 100.0% not merged yet")
        shows("tokens: 10 trained; 100.0% lost")
        with diloco.Learner(small_model(), syncer.endpoint, learner_id="a") as learner:
            learner.step(tokens=30)
            shows("tokens: 40 trained; 75.0% not merged yet, 25.0% lost")
            written_off = syncer.status() | {"run_tokens": 30, "counted_tokens": {"a": 30}}
            assert "progress: 30 tokens count, because the updates of 10 were lost" in headlines("a:1", written_off)
            first, tokens, *_ = headlines("a:1", syncer.status() | {"epoch": 2})
    assert first.endswith("0 rounds merged since its restart (syncer epoch 2)")
    assert tokens == "tokens: 40 trained; 0 merged since the syncer's restart, 0 discarded"


def test_status_as_json_on_stdout(running: diloco.Syncer) -> None:
    done = run("status", running.endpoint, "--json", "-")
    assert json.loads(done.stdout)["mode"] == "decoupled"


def test_status_refuses_an_unwritable_file_before_it_asks(tmp_path: Path) -> None:
    with dead_address() as address:
        done = run("status", address, "--json", tmp_path / "missing" / "status.json")
    assert done.returncode == 2
    assert "cannot be written" in done.stderr
    assert "No such file or directory" in done.stderr


def test_status_of_nobody() -> None:
    with dead_address() as address:
        done = run("status", address, "--timeout-s", 0.5)
    assert done.returncode == 1
    assert address in done.stderr
    assert "Traceback" not in done.stderr
    done = run("status", "localhost")
    assert done.returncode == 2
    assert "expected HOST:PORT" in done.stderr


@pytest.mark.parametrize(
    ("arguments", "words"),
    [
        (["syncer", "--sync-evry", "3"], "sync-evry"),
        (["syncer", "--sync-every", "often"], "often"),
        (["syncer", "--bind", "localhost"], "expected HOST:PORT"),
        (["statsu"], "statsu"),
    ],
)
def test_bad_arguments(arguments: list[str], words: str) -> None:
    done = run(*arguments)
    assert done.returncode == 2
    assert words in done.stderr
    assert "Traceback" not in done.stderr


def test_toml_error_names_its_line(tmp_path: Path) -> None:
    config = tmp_path / "run.toml"
    config.write_text("sync_every = 12\nmin_quorm = 2\n")
    done = run("syncer", "--config", config)
    assert done.returncode == 2
    assert f"{config}:2:" in done.stderr
    assert "did you mean min_quorum?" in done.stderr


@pytest.mark.parametrize("number", [signal.SIGTERM, signal.SIGINT])
def test_syncer_runs_until_a_signal(number: signal.Signals, program) -> None:
    process = program("syncer", "--bind", "127.0.0.1:0", "--sync-every", 12, module="diloco", forks=None)
    line = process.wait_line("", stream="stdout")
    assert line.startswith("listening on tcp://127.0.0.1:")
    assert diloco.status(line.split("tcp://")[1])["effective"]["sync_every"] == 12
    process.send_signal(number)
    assert process.wait(20) == 0
    assert "Traceback" not in "".join(process.stderr_lines)


def test_native_program_is_shipped() -> None:
    program = Path(diloco.__file__).parent / "bin" / "diloco-syncer"
    done = run_program(program, "--version", timeout_s=20)
    assert done.returncode == 0
    assert diloco.__version__ in done.stdout
    script = [*code_command("import diloco_commands; diloco_commands.diloco_syncer()"), "--version"]
    assert output_of(*script, timeout_s=60) == done.stdout
    # The command neither needs nor loads torch.
    code = "import os, sys; os.execv = lambda *_: sys.exit('torch' in sys.modules); "
    code += "import diloco_commands; diloco_commands.diloco_syncer()"
    assert run_program(*code_command(code), cold=True, timeout_s=60).returncode == 0


MINIMAL = Path(__file__).parents[3] / "examples" / "minimal.py"


def without_diloco() -> tuple[str, int]:
    """The program as it was before its marked lines, and how many those are."""
    lines = MINIMAL.read_text().splitlines(keepends=True)
    marked = [line for line in lines if line.rstrip().endswith("# <- diloco")]
    kept = [line.replace("optimizer.steps", "range") for line in lines if line not in marked or "for step" in line]
    return "".join(kept), len(marked)


def test_example_differs_by_three_lines() -> None:
    plain, marked = without_diloco()
    assert marked == 3
    assert "diloco." not in plain.split('"""')[2]


@pytest.mark.parametrize("form", ["with", "unreachable", "without"])
def test_example_runs_without_a_syncer(form: str, tmp_path: Path) -> None:
    """It trains with its marked lines, also if nobody is at the syncer's address, and without them."""
    script = MINIMAL
    if form == "without":
        script = tmp_path / "minimal.py"
        script.write_text(without_diloco()[0])
    with dead_address() as address:
        done = run_python(script, "--steps", 60, env={"DILOCO_SYNCER": address} if form == "unreachable" else {})
    assert done.returncode == 0, done.stderr
    losses = [float(loss) for loss in re.findall(r"loss (\S+)", done.stdout)]
    assert len(losses) == 60
    assert sum(losses[-20:]) < 0.9 * sum(losses[:20])


@pytest.mark.parametrize(
    ("call", "value", "text"),
    [
        (duration, 0.0042, "4 ms"),
        (duration, 12.34, "12.3 s"),
        (duration, 600, "10 min"),
        (duration, 9000, "2.5 h"),
        (duration, None, "-"),
        (size, 100, "100 B"),
        (size, 3 << 20, "3.0 MiB"),
        (size, 5 << 40, "5.0 TiB"),
    ],
)
def test_units(call: Callable[[Any], str], value: Any, text: str) -> None:
    assert call(value) == text
