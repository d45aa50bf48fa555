"""Each way in which a launch can end gives its exit status and its codes."""

from signal import SIGINT, SIGTERM
from types import SimpleNamespace

import pytest

from diloco._C_light import LearnerState
from diloco._launcher.core.conclusion import Conclusion
from diloco._launcher.core.context import Context
from diloco._launcher.core.events import Ending, Observation, Outcome
from diloco._launcher.core.learners import Learners
from diloco._launcher.core.process import ProcessState
from diloco._launcher.core.view import View
from diloco._launcher.options import LaunchOptions


def end_of_launch(
    *, signals=(), stopped=False, spent=False, error="", folder_error="", has_model=True, merged=True, learner=None
):
    context = Context(LaunchOptions(["train.py"], "run", 1, 1, 1, None, None, 60, trainer=True), in_pod=False)
    context.observe(Observation(signals=signals), 0.0)
    learners = Learners(context)
    learners.start()
    context.stopping, context.spent = stopped, spent
    learners.processes["learner-0"].state = ProcessState.FAILED if learner == "failed" else ProcessState.DONE
    learners.unpublished = {"learner-0": "elsewhere" if learner == "unpublished" else ""}
    if error:
        context.fail(error, "it has failed")
    site = SimpleNamespace(is_current=has_model, is_over=spent, merged=merged, sites={})
    end = Conclusion(context, learners, site, training_interrupted=bool(signals) and stopped).exit(folder_error)
    return end.status, [failure.code for failure in end.failures], end.complete


@pytest.mark.parametrize(
    ("facts", "status", "codes", "complete"),
    [
        ({}, 0, [], True),
        ({"spent": True, "learner": "failed"}, 0, [], True),
        ({"stopped": True}, 0, [], False),
        ({"stopped": True, "signals": [SIGINT], "spent": True}, 0, [], False),
        ({"stopped": True, "signals": [SIGINT, SIGTERM]}, 130, [], False),
        ({"stopped": True, "signals": [SIGTERM], "folder_error": "no room"}, 143, [], False),
        ({"signals": [SIGTERM], "has_model": False}, 143, [], True),
        ({"stopped": True, "signals": [SIGTERM], "error": "weights-lost"}, 1, ["weights-lost"], False),
        ({"folder_error": "no room"}, 1, ["no-model-folder"], False),
        ({"learner": "failed"}, 1, ["learner-unfinished"], False),
        ({"merged": False}, 1, ["nothing-merged"], True),
        ({"learner": "unpublished"}, 1, ["files-not-kept"], False),
        ({"learner": "unpublished", "merged": False}, 1, ["nothing-merged", "files-not-kept"], False),
    ],
)
def test_an_ending_gives_its_status_and_codes(facts, status, codes, complete):
    assert end_of_launch(**facts) == (status, codes, complete)


@pytest.mark.parametrize(("has_finished", "outer_steps"), [(True, 9), (False, 9), (True, 0)])
def test_a_script_without_a_step_has_failed_unless_it_has_finished_in_a_trained_run(has_finished, outer_steps):
    context = Context(LaunchOptions(["train.py"], "run", 1, 1, 1, None, None, 60), in_pod=False)
    learners = Learners(context)
    learners.start()
    view = View({"learner-0": LearnerState("own")}, versions={0: (1, outer_steps)})
    seen = Observation({"learner-0": Ending(Outcome.FINISHED)}, view, finished=["learner-0"] * has_finished)
    context.observe(seen, 0.0)
    learners.observe(trained=False)
    site = SimpleNamespace(is_current=True, is_over=has_finished, merged=False, sites={})
    end = Conclusion(context, learners, site, training_interrupted=False).exit("")
    assert [failure.code for failure in end.failures] == ([] if has_finished and outer_steps else ["nothing-merged"])
