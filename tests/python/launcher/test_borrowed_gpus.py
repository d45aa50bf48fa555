"""A syncer whose cores cannot keep up borrows a GPU that has room, and gives it back before that costs anything."""

import os

import pytest
import torch
from launch import SUPPORT, run_python
from launched import has_merged_all, logs, report_of, until

import diloco
from diloco._C_light import LearnerState
from diloco._launcher.core.context import Phase
from diloco._launcher.core.events import (
    Ending,
    Gpu,
    Observation,
    Open,
    Outcome,
    Say,
    SetRole,
    Start,
    SurveyGpus,
    Terminate,
)
from diloco._launcher.core.machine import Machine
from diloco._launcher.core.merge_gpus import shares_of, wanted_bytes
from diloco._launcher.core.view import View
from diloco._launcher.options import LaunchOptions
from diloco._launcher.shell.gpus import usable_gpus
from diloco._launcher.sites.client import SyncerClient

GIB, DONE = 2**30, Ending(Outcome.FINISHED)
MEMBER = LearnerState("1", 99, connected=True, delivered=False, merged=True)
TRAINS = View({"learner-0": MEMBER}, max_learners=9, versions={0: (1, 5)}, tokens=5)
TRAINS = TRAINS._replace(merge_s=20, interval_s=16, isotropic=True, largest_fragment=9 * GIB // 24)
KEEPS_UP = TRAINS._replace(merge_s=10)


def gpu(index, used):
    return Gpu(str(index), f"GPU-{index}", used * GIB, (80 - used) * GIB, 80 * GIB)


@pytest.mark.parametrize(
    ("facts", "link", "wants"),
    [
        ({}, {"upload_s": 1}, True),
        ({"merge_s": 10}, {}, False),
        ({}, {"upload_s": 30}, False),
        ({}, {"download_s": 30}, False),
        ({}, {"download_s": 30, "lags": True}, True),
        ({"isotropic": False}, {}, False),
        ({"merge_s": 0.5, "interval_s": 0.016}, {}, False),
        ({"interval_s": 0}, {}, False),
    ],
)
def test_a_gpu_is_wanted_only_where_it_would_shorten_the_interval(facts, link, wants):
    view = TRAINS._replace(members={"learner-0": MEMBER._replace(**link)}, **facts)
    assert wanted_bytes(view) == (9 * GIB if wants else 0)


def test_the_shards_tell_what_that_decision_needs(syncer):
    run = syncer(preset="auto", sync_every=4, num_fragments=2)
    model = torch.nn.Sequential(torch.nn.Linear(8, 8, bias=False), torch.nn.Linear(8, 4, bias=False))
    with diloco.Learner(model, run.endpoint, learner_id="a", join_timeout_s=100) as learner:

        def measured():
            learner.step(1)
            view = SyncerClient(run.endpoint, None).view()
            return view if view.merge_s and view.interval_s else None

        view = until(measured)
    assert view.isotropic and view.largest_fragment == max(one["numel"] for one in run.status()["fragments"])
    assert view.interval_s == pytest.approx(4 * view.members["a"].step_s)


@pytest.mark.parametrize(
    ("used", "shards", "chosen"),
    [([40, 0], 2, "11"), ([50, 40], 1, "1"), ([56], 1, "0"), ([57], 1, ""), ([56, 56], 2, "01"), ([56, 70], 2, "")],
)
def test_a_gpu_in_use_keeps_room_for_a_quarter_more(used, shards, chosen):
    shares = shares_of([gpu(index, one) for index, one in enumerate(used)], shards, 9 * GIB)
    assert "".join(share.gpu.number for share in shares) == chosen


LISTING = """0, GPU-aa11, Default, [N/A], 1, 2, 4, H100
1, GPU-bb22, Default, Disabled, 0, 4, 4, H100
2, GPU-cc33, Exclusive_Process, Disabled, 0, 4, 4, H100
3, GPU-dd44, Default, Enabled, 0, 4, 4, H100
4, GPU-ee55, Default, [N/A], [N/A], [N/A], [N/A], {last}
"""


@pytest.mark.parametrize(
    ("last", "variables", "found"),
    [
        ("T4", {}, "01"),
        ("H100", {"CUDA_VISIBLE_DEVICES": "1, 2"}, "1"),
        ("H100", {"CUDA_VISIBLE_DEVICES": ""}, ""),
        ("T4", {"CUDA_VISIBLE_DEVICES": "1"}, ""),
        ("T4", {"CUDA_VISIBLE_DEVICES": "1", "CUDA_DEVICE_ORDER": "PCI_BUS_ID"}, "1"),
        ("T4", {"CUDA_VISIBLE_DEVICES": "GPU-aa"}, "0"),
    ],
)
def test_only_gpus_that_are_surely_the_launchs_are_considered(last, variables, found):
    assert "".join(one.number for one in usable_gpus(LISTING.format(last=last), variables)) == found


class Launch:
    """A first site with two shards and no restarts, whose processes and surveys end when they should."""

    def __init__(self, gpus, max_restarts=0, **options):
        options = LaunchOptions([], "run", 1, 1, 2, None, max_restarts, 60, snapshot_every_s=0, **options)
        self.machine, self.names, self.now, self.said = Machine(options, in_pod=False), options.shard_names, 0, []
        self.facts = {"answer": TRAINS, "gpus": gpus, "stored": {0: 5}}
        self.ended, self.results, self.roles, self.starts = {}, {}, {}, []

    def run(self, seconds, **facts):
        """Returns the GPU of each shard after that time."""
        self.facts |= facts
        for _ in range(seconds):
            self.now += 1
            actions = self.machine.handle(Observation(self.ended, results=self.results, **self.facts), self.now)
            self.ended = {one.name: DONE for one in actions if isinstance(one, Terminate)}
            self.results = {one: DONE for one in actions if one in (Open(), SurveyGpus())}
            self.roles |= {one.shard: one.role for one in actions if isinstance(one, SetRole)}
            self.starts += [one.name for one in actions if isinstance(one, Start) and one.name in self.names]
            self.said += [one for one in actions if isinstance(one, Say)]
        return [role.gpu.gpu.number for role in self.roles.values() if role.gpu]

    @property
    def codes(self):
        """Nothing is merged in these views, so their site counts as idle."""
        return [one.code for one in [*self.said, *self.machine.failures] if one.code not in ("", "site-idle")]


def test_only_a_lasting_slowness_moves_the_shards():
    launch = Launch([gpu(0, 70), gpu(1, 20)])
    assert launch.run(50) == launch.run(1, answer=KEEPS_UP) == launch.run(50, answer=TRAINS) == []
    assert launch.run(20) == launch.run(600, answer=KEEPS_UP) == ["1", "1"]
    assert (
        launch.starts == launch.names
        and not launch.codes
        and sum("merges on GPU 1" in one.text for one in launch.said) == 1
    )


@pytest.mark.parametrize(
    ("options", "view"),
    [
        ({"merge_device": "cpu"}, TRAINS),
        ({}, TRAINS._replace(storage_error="no space")),
        ({}, TRAINS._replace(members={"learner-0": MEMBER._replace(merged=False)})),
    ],
)
def test_they_stay_if_told_or_if_a_move_is_not_safe(options, view):
    launch = Launch([gpu(0, 0)], **options)
    assert launch.run(200, answer=view) == [] and not launch.starts and launch.machine.phase is Phase.TRAINING


def test_without_room_they_say_so_once_and_wait_for_it():
    launch = Launch([gpu(0, 70)])
    assert launch.run(200) == [] and sum("stays on them" in one.text for one in launch.said) == 1
    assert launch.run(20, gpus=[gpu(0, 10)]) == ["0", "0"]


def test_a_shard_that_ends_on_its_gpu_returns_to_the_cpu_without_using_a_restart():
    launch = Launch([gpu(0, 0)])
    assert launch.run(80) == ["0", "0"]
    launch.ended = {launch.names[1]: Ending(Outcome.FAILED, "exited with status 2")}
    assert launch.run(600) == [] and launch.codes == ["gpu-returned"]
    assert sorted(launch.starts) == sorted(2 * launch.names)


def test_a_gpu_goes_back_before_its_learner_runs_out_of_memory():
    launch = Launch([gpu(0, 40)])
    assert launch.run(80) == launch.run(60, gpus=[gpu(0, 74)]) == ["0", "0"]
    assert launch.run(5, gpus=[gpu(0, 76)]) == launch.run(600, gpus=[gpu(0, 0)]) == []
    assert launch.codes == ["gpu-returned"]


@pytest.mark.parametrize(("used", "kept"), [(40, []), (0, ["0", "0"])])
def test_a_learner_that_fails_gets_a_shared_gpu_back(used, kept):
    launch = Launch([gpu(0, used)], max_restarts=3)
    assert launch.run(80) == ["0", "0"]
    launch.ended = {"learner-0": Ending(Outcome.FAILED, "exited with status 1")}
    assert launch.run(5) == kept


# The launcher takes every merge for a slow one, and the mock device for a GPU.
HASTY_LAUNCHER = """
from diloco._base.light import light
from diloco._launcher.core import merge_gpus
from diloco._launcher.shell import shards
from diloco.cli import main
light.CUDA_KERNELS, merge_gpus.SLOW_FOR_S, merge_gpus.wanted_bytes = True, 0.0, lambda view: 2**30
shards.BORROWED_DEVICE = "{device}"
main()
"""
BACKEND = """
import os, sys
def load():
    if "syncer" in sys.argv:
        print("sees", os.environ["CUDA_VISIBLE_DEVICES"], os.environ["SYNCER_GPU_SHARE"], flush=True)
        import mock_device
        mock_device.install()
"""
# It trains until the syncer has merged some rounds after its first start.
SCRIPT = """
import os, pathlib, time, torch, diloco
model = torch.nn.Linear(32, 32)
optimizer = diloco.DiLoCoOptimizer(torch.optim.AdamW(model.parameters()), model)
log = pathlib.Path(os.environ["DILOCO_LEARNER_DIR"]).parents[1] / "events.jsonl"
while len(lives := log.read_text().split('"start"')) < 3 or lives[-1].count('"members"') < 6:
    optimizer.zero_grad()
    model(torch.randn(8, 32)).square().mean().backward()
    optimizer.add_tokens(8)
    optimizer.step()
    time.sleep(0.02)
optimizer.close(finish=True)
"""


@pytest.mark.timeout(300)
@pytest.mark.parametrize("device", ["mock", "cuda:99"])
def test_a_launch_moves_its_merge_and_loses_nothing_if_the_gpu_does_not_work(device, tmp_path):
    (tmp_path / "backend.py").write_text(BACKEND)
    (tmp_path / "backend-1.dist-info").mkdir()
    (tmp_path / "backend-1.dist-info/entry_points.txt").write_text("[torch.backends]\nmock = backend:load\n")
    (tmp_path / "nvidia-smi").write_text("#!/bin/sh\necho '0, GPU-aa11, Default, [N/A], 0, 8192, 8192, T4'\n")
    (tmp_path / "nvidia-smi").chmod(0o755)
    (tmp_path / "train.py").write_text(SCRIPT)
    out, path = tmp_path / "run", f"{tmp_path}:{SUPPORT}"
    variables = {"PYTHONPATH": path, "PATH": f"{tmp_path}:{os.environ['PATH']}", "CUDA_VISIBLE_DEVICES": "0"}
    words = ["launch", "--learners", 1, "--gpus", 0, "--max-restarts", 0, "--out", out, tmp_path / "train.py"]
    done = run_python("-c", HASTY_LAUNCHER.format(device=device), *words, env=variables, timeout_s=280)
    assert done.returncode == 0 and has_merged_all(out), done.stdout + done.stderr + logs(out)
    assert "merges on GPU 0" in done.stdout and "sees GPU-aa11 0.125" in logs(out)
    assert ("[gpu-returned]" in done.stdout) == (device != "mock")
    assert ("on mock:0, and 0 fell back" in report_of(out)) == (device == "mock")
