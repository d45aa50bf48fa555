"""What a run meets on a cluster: the variables and secrets of Kubernetes, and torchrun on our default port."""

from __future__ import annotations

import signal
import socket

import pytest
import torch
from launch import run_diloco, run_program

import diloco
from diloco._base.launch import Launch
from diloco._lab.testing import syncer_program


@pytest.mark.parametrize("variable", ["DILOCO_PORT", "DILOCO_SYNCER_PORT", "DILOCO_SYNCER_HOST", "DILOCO_PORT_NUMBER"])
def test_a_variable_that_only_resembles_those_of_a_service_is_still_refused(variable, nobody, monkeypatch) -> None:
    monkeypatch.setenv(variable, "29400")
    with pytest.raises(ValueError, match=f"{variable} is not a setting"):
        diloco.Learner(torch.nn.Linear(2, 2), nobody)


def test_the_file_behind_a_link_is_checked_like_any_key_file(nobody, tmp_path) -> None:
    assert run_diloco("keygen", "a", cwd=tmp_path).returncode == 0
    (tmp_path / "a.secret").chmod(0o644)
    (tmp_path / "link").symlink_to("a.secret")
    (tmp_path / "loop").symlink_to("loop")
    for name, said in (("link", "can be used by others"), ("loop", "is a symbolic link")):
        with pytest.raises(ValueError, match=said):
            diloco.status(nobody, key_file=tmp_path / name, syncer_key_file=tmp_path / "a.public")
        with pytest.raises(ValueError, match=said):
            diloco.Syncer(preset="none", key_file=tmp_path / name, allow_list=tmp_path / "a.public")


@pytest.mark.parametrize("given", ["2/2", "1", "-1/2", "a/b"])
def test_a_malformed_share_is_refused(given: str, monkeypatch) -> None:
    monkeypatch.setenv("DILOCO_SHARE", given)
    with pytest.raises(ValueError, match="DILOCO_SHARE: expected INDEX/COUNT"):
        diloco.data.share()


@pytest.mark.netns
def test_a_taken_default_port_names_torchrun(host) -> None:
    here = host("a")
    with here.call(lambda: socket.create_server(("127.0.0.1", 29400))):
        syncer, doctor = run_program(syncer_program(), place=here), run_diloco("doctor", place=here)
    assert syncer.returncode == doctor.returncode == 1
    for text in (syncer.stderr, " ".join(doctor.stdout.split())):
        assert "29400 is also the default of torchrun's c10d rendezvous" in text


SIGNALLED_TWICE = """
import signal, torch, diloco
class Inner(torch.optim.SGD):
    def step(self, closure=None):
        for _ in range(2):
            signal.raise_signal(signal.SIGTERM)
model = torch.nn.Linear(2, 2)
diloco.leave_on_sigterm(30)
diloco.DiLoCoOptimizer(Inner(model.parameters()), model, tokens=lambda: 1).step()
"""


def test_a_launched_rank_delivers_although_slurm_and_torchrun_both_signal_it(syncer, program) -> None:
    running = syncer()
    rank = program(code=SIGNALLED_TWICE, env=Launch(running.endpoint, is_launched=True).variables())
    assert rank.wait() == -signal.SIGTERM, rank.tail()
    assert running.wait_for("leave")["why"] == "said goodbye"
