"""`diloco status --watch`, and learner ids in terminals and logs."""

from __future__ import annotations

import re
import signal
import sys
from pathlib import Path

import pytest
import torch
from launch import run_diloco
from launched import until
from watching import ODD_IDS, two_shards

import diloco
from diloco._lab.testing import Process
from diloco.data import ShareLoader

TERMINAL = {"FORCE_COLOR": "1", "TTY_COMPATIBLE": "1", "TERM": "xterm", "COLUMNS": "200", "LINES": "50"}


def test_watch_follows_a_sharded_run_without_torch_and_outlasts_the_syncer(syncer, learner, process) -> None:
    shards = two_shards(syncer, max_tokens=10**8)
    address = ",".join(shard.endpoint for shard in shards)
    command = [sys.executable, "-X", "importtime", "-m", "diloco", "status", "--watch", address]
    lines, screen = process(Process, command, name="lines"), process(Process, command, name="screen", env=TERMINAL)
    lines.wait_line("no learner has joined yet", stream="stdout")
    learners = [learner(address, name, step_time_s=0.05) for name in ODD_IDS[:2]]

    def drawn(pattern):
        until(lambda: re.search(pattern, re.sub(r"\x1b\[[\d;?]*\w", "", "\n".join(screen.stdout_lines))), screen.tail)

    drawn(r"node\[a-c\] +training +\d+ +\d+ +[\d.]+ +\d+% +\d+% +\S*=")
    drawn(r"of 100,000,000 tokens .* left[^$]*loss +\d.*\ntokens/s +[1-9].*\ncompleteness +\d+%.*\nlink use +\d.*bit/s")
    lines.wait_line("a[/x] training", stream="stdout")
    learners[0].kill()
    lines.wait_line("a[/x] disconnected", stream="stdout")
    drawn(r"a\[/x\] +disconnected .*=\S*x[^$]*'a\[/x\]' was last seen")

    for shard in shards:
        shard.kill()
    lines.wait_line("The syncer does not answer", stream="stdout")
    for one in (lines, screen):
        one.send_signal(signal.SIGINT)
        assert one.wait() == 0, one.tail()
        imported = set(re.findall(r"\| +([\w.]+)$", "\n".join(one.stderr_lines), re.MULTILINE))
        assert "diloco.cli.watch" in imported and not imported & {"torch", "numpy", "diloco._C"}


@pytest.mark.parametrize(("tokens", "unit"), [(1, "steps"), (8, "samples"), (64, "tokens")])
def test_a_run_is_counted_in_its_scripts_unit_and_a_stopped_learner_has_left(tokens, unit, syncer, program) -> None:
    running, loader = syncer(), ShareLoader(range(40), share=(0, 1), batch_size=8)
    watch = program("status", "--watch", running.endpoint, module="diloco")
    with diloco.Learner(torch.nn.Linear(2, 2), running.endpoint, learner_id="a") as learner:
        loader.attach(learner)
        for _ in loader:
            learner.step(tokens)
        until(lambda: diloco.status(running.endpoint)["learners"][0]["step"] == 5)
        assert run_diloco("status", running.endpoint).stdout.startswith(f"{5 * tokens} {unit}")
        learner.close(finish=True)
    watch.wait_line("a left", stream="stdout")
    assert "finished" not in watch.tail()


@pytest.mark.parametrize(
    ("words", "code", "said"), [("{}", 1, "no syncer answers"), ("here", 2, "HOST:PORT"), ("{} --json -", 2, "--json")]
)
def test_watch_refuses_at_once(words, code, said, nobody) -> None:
    done = run_diloco("status", "--watch", *words.format(nobody).split())
    assert done.returncode == code and said in done.stderr, done.stderr


def test_ids_are_shown_as_typed_by_status_ctl_and_the_log(syncer, cleanup) -> None:
    running = syncer()
    for name in ODD_IDS:
        cleanup.enter_context(diloco.Learner(torch.nn.Linear(2, 2), running.endpoint, learner_id=name))
        running.wait_line(f"'{name}'", stream="stderr")
    table, lines = run_diloco("status", running.endpoint, env=TERMINAL), run_diloco("status", running.endpoint)
    for name in ODD_IDS:
        assert f"\n{name} " in table.stdout and f"learner={name} state=" in lines.stdout, table.stdout + table.stderr
    unknown = run_diloco("ctl", "drain", "b[/x]", "--syncer", running.endpoint, env=TERMINAL)
    assert "'b[/x]'" in unknown.stderr
    assert "b[/x]" in run_diloco("b[/x]").stderr


def test_every_command_prints_with_the_literal_console() -> None:
    package = Path(diloco.__file__).parent
    own_console = re.compile(r"(?<!\w)Console\(|\(Console\)|Live\((?!console=)|from rich import|import rich\b")
    with_rich = {file.name: text for file in package.rglob("*.py") if "from rich" in (text := file.read_text())}
    assert [name for name, text in with_rich.items() if own_console.search(text)] == ["terminal.py"]
