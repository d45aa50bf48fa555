"""A launched script's seeds and its RANK depend on what it calls, and not on its text."""

import json

import pytest
from launch import run_python

from diloco._base.launch import Launch

LAUNCHED = Launch("none", share="0/2", is_launched=True).variables()
DRAWS = """
import json, os, random, numpy, torch, diloco
del os.environ["DILOCO_LAUNCH"]  # A launched learner would wait for its syncer.
made = numpy.random.default_rng()
def drawn():
    return [random.random(), numpy.random.random(), torch.rand(()).item(), made.random()]
before, model = drawn(), torch.nn.Linear(1, 1)
numpy.random.seed(3)
{}
print(json.dumps([before, drawn()]))
"""


@pytest.mark.parametrize(
    "joining",
    [
        "diloco.Learner(model, join_timeout_s=0)  # reader.batches(8)",
        "diloco.DiLoCoOptimizer(torch.optim.SGD(model.parameters()), model, join_timeout_s=0).step()",
    ],
    ids=["learner", "step"],
)
def test_a_script_without_a_loop_is_seeded_only_until_it_trains(tmp_path, joining):
    (script := tmp_path / "train.py").write_text(DRAWS.format(joining))
    runs = [run_python(script, cold=True, env=LAUNCHED) for _ in range(2)]
    assert not any(run.returncode for run in runs), runs[0].stderr
    (first_before, first), (second_before, second) = (json.loads(run.stdout) for run in runs)
    assert first_before == second_before
    assert [one == other for one, other in zip(first, second, strict=True)] == [False, True, False, False]


@pytest.mark.parametrize(("ranks", "answers"), [("1", "False -1 0"), ("2", "True 0 0")])
def test_a_lone_rank_without_a_gpu_seems_to_have_no_rank_whatever_its_script_says(ranks, answers):
    code = "import os, diloco; print('RANK' in os.environ, os.getenv('RANK', -1), os.environ['RANK'])"
    variables = LAUNCHED | {"RANK": "0", "WORLD_SIZE": ranks, "CUDA_VISIBLE_DEVICES": ""}
    assert run_python("-c", code, cold=True, env=variables).stdout.strip() == answers
