"""When a launch runs a finished script again, and the limits on restarts and snapshots."""

from dataclasses import replace
from pathlib import Path

import pytest

from diloco._launcher.clusters import local
from diloco._launcher.core import retention
from diloco._launcher.core.context import Context
from diloco._launcher.core.events import Observation
from diloco._launcher.core.process import HOPELESS_S, Supervised
from diloco._launcher.core.view import View
from diloco._launcher.options import LaunchOptions
from diloco._launcher.shell.islands import Islands
from diloco._launcher.state.endings import EndingReport, Reports, task_of

OPTIONS = LaunchOptions([], "run", 1, 1, 1, 0, None, 60)


@pytest.fixture(autouse=True)
def in_own_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    OPTIONS.make_directory()


@pytest.mark.parametrize("words", [["--config", "a.yaml"], ["--config=a.yaml"]])
def test_a_finished_script_runs_again_when_its_configuration_is_edited(words):
    options = replace(OPTIONS, program=["train.py", *words, "--save", "last.pt"])

    def finished_after_writing(file, text):
        Path(file).write_text(text)
        return Islands(options, local.placement(options)).finished(View())

    assert not finished_after_writing("a.yaml", "epochs: 1")
    reports, task = Reports(options.directory, "learner-0", 1), task_of(options.program, View())
    reports.write(0, EndingReport(True, task))
    assert finished_after_writing("last.pt", "its result") and not finished_after_writing("a.yaml", "epochs: 2")
    reports.write(0, EndingReport(True, task[:64]))  # as version 0.3 did
    assert finished_after_writing("a.yaml", "epochs: 1")


@pytest.mark.parametrize(("limit", "restarts"), [(3, 3), (None, 36)])
def test_restarts_end_at_the_given_limit_or_after_six_hours(limit, restarts):
    context, granted = Context(replace(OPTIONS, max_restarts=limit), in_pod=False), 0
    process = Supervised("learner-0", context)
    for now in range(0, 2 * int(HOPELESS_S), 600):
        context.observe(Observation(), now)
        granted += process.failed("died", patient=True)
    assert granted == restarts


def test_the_last_three_snapshots_are_always_kept():
    times = [3600.0 * hour for hour in range(30)]
    assert {27, 28, 29} == retention.kept(times, 3) < retention.kept(times, None)
