"""The id of a learner that torchrun has started without one."""

from __future__ import annotations

import uuid

import pytest

WAITS = """
import sys, torch, diloco
with diloco.Learner(torch.nn.Linear(2, 2), sys.argv[1]) as learner:
    print(learner.learner_id)
    sys.stdin.read()
"""


@pytest.mark.parametrize("job", ["drawn", "none", "my-job"])
def test_it_differs_between_two_jobs_on_a_host_and_returns_after_a_kill(job, syncer, program) -> None:
    running = syncer()

    def start(**variables: str):
        env = {"TORCHELASTIC_RUN_ID": str(uuid.uuid4()) if job == "drawn" else job, "RANK": "0", **variables}
        one = program(running.endpoint, code=WAITS, env=env)
        return one, one.wait_line("", stream="stdout")

    (first, first_id), (second, second_id) = start(), start()
    assert second_id == f"{first_id}.2"
    second.kill()
    assert start()[1] == second_id
    first.kill()
    assert start()[1] == first_id
    assert sorted((row["id"], row["lives"]) for row in running.status()["learners"]) == [(first_id, 2), (second_id, 2)]
