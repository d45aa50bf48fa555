"""One learner of a site has the pauses, the kept objects and the code after the loop, whatever happens to it."""

import pytest
from looping import Site

pytestmark = [pytest.mark.timeout(300), pytest.mark.usefixtures("warm_starts")]

SCRIPT = """
import os, sys, torch, diloco
from common import NAME, classifier, fact, pace, table
def once(name):
    return not os.path.exists(name) and not open(name, "w").close()
model, kept = classifier(), {"pauses": []}
optimizer = diloco.DiLoCoOptimizer(torch.optim.AdamW(model.parameters()), model)
for step in optimizer.steps(160, keep=kept):
    fact(step=step)
    IN_THE_LOOP
    inputs, classes, _ = table(16, torch.randint(10**9, ()).item()).tensors
    optimizer.zero_grad()
    torch.nn.functional.cross_entropy(model(inputs), classes).backward()
    optimizer.step()
    pace()
    for _ in optimizer.pause(20):
        kept["pauses"] = [*kept["pauses"], NAME]
        fact(pauses=kept["pauses"])
AFTER_THE_LOOP
fact(after=kept["pauses"])
"""
FIRST, SECOND = "learner-0 0", "learner-1 0"


@pytest.fixture
def site(program, tmp_path):
    def make(inside="", after=""):
        source = SCRIPT.replace("IN_THE_LOOP", inside).replace("AFTER_THE_LOOP", after)
        return Site(program, tmp_path / "site", source)

    return make


@pytest.mark.parametrize("stops", [False, True])
def test_the_kept_objects_move_with_the_role_of_an_owner_that_is_given_up(site, stops):
    run = site(f"if NAME == '{FIRST}' and len(kept['pauses']) == 2 and once('killed'): os.kill(os.getpid(), 9)")
    run.launch("--learners 2 --max-restarts 0", MEET=2, PACE=0.05)
    if stops:
        run.wait_for("pauses", 3)
        run.stop(), run.end()
        run.launch("--learners 2", PACE=0.05)
    run.end()
    [end], pauses = run.facts("after"), [one["who"] for one in run.facts("pauses")]
    assert end["who"] == SECOND and end["after"] == pauses == [FIRST] * 2 + [SECOND] * (len(pauses) - 2)
    assert not list(run.out.glob(".scripts/unfinished"))


@pytest.mark.parametrize("budget", ["", "--max-tokens 160"])
def test_an_owner_that_is_killed_after_its_loop_is_restarted_for_the_rest(site, budget):
    run = site(after="if once('killed'): __import__('time').sleep(5), os.kill(os.getpid(), 9)")
    run.launch(f"--learners 2 {budget}", MEET=2, PACE=0.01).end()
    assert [one["who"] for one in run.facts("after")] == [FIRST]


def test_an_exit_with_an_error_after_the_loop_is_repeated_by_the_next_launch(site):
    run = site(after="if once('failed'): sys.exit(1)")
    assert "[failed-after-training]" in run.launch("--learners 1").end(status=1)
    run.launch("--learners 1").end()
    assert len(run.facts("after")) == 1 and not list(run.out.glob(".scripts/unfinished"))


def test_a_refusal_in_one_learner_ends_the_launch_with_its_message(site):
    run = site(f"if NAME == '{SECOND}' and step > 40: [optimizer.inner.step() for _ in range(40)]")
    said = run.launch("--learners 2", MEET=2, PACE=0.1).end(status=1)
    assert "the script of learner-1 was refused" in said and "[refused-parameters]" in said
    assert max(one["step"] for one in run.facts("step")) < 120 and not run.facts("after")
