"""The launcher's decisions about the learner that owns a script's state, and about a script that is refused."""

from types import SimpleNamespace

import pytest

from diloco._C_light import LearnerState, Order
from diloco._launcher.core.conclusion import Conclusion
from diloco._launcher.core.context import Context
from diloco._launcher.core.events import (
    Appoint,
    Command,
    Ending,
    FoundOnDisk,
    MarkFinished,
    Observation,
    Outcome,
    Owner,
    Start,
)
from diloco._launcher.core.learners import Learners
from diloco._launcher.core.view import View
from diloco._launcher.options import LaunchOptions


class Launch:
    """Three learners of a run that has trained. `actions` has all that the launcher has done."""

    def __init__(self, *, max_restarts=None, budget=0, tokens=0, unfinished=True, owner=(0, 0)):
        self.context = Context(LaunchOptions(["train.py"], "run", 3, 1, 1, None, max_restarts, 60), in_pod=False)
        self.learners, self.actions = Learners(self.context), []
        self.budget, self.tokens, self.unfinished = budget, tokens, unfinished
        self.found = FoundOnDisk(unfinished_script=unfinished, owner=Owner(*owner))
        self.members, self.finished = {}, set()
        self._observe({})
        self.learners.start()
        self.turn()

    def _observe(self, ended):
        view = View(dict(self.members), self.tokens, self.budget, versions={0: (1, 9)})
        seen = Observation(ended, view, finished=self.finished, unfinished_script=self.unfinished, found=self.found)
        self.context.observe(seen, self.context.now + 400)

    def turn(self, ended=None):
        self._observe(ended or {})
        self.learners.observe(trained=True)
        for action in self.context.take_actions():
            self.actions.append(action)
            self.unfinished &= action != MarkFinished()
            self.finished -= {action.name} if isinstance(action, Start) else set()

    def trains(self, index):
        name = f"learner-{index}"
        self.members[name] = LearnerState(f"{name} {self.starts(index)}", connected=True, step=5)
        self.turn()

    def ends(self, index, outcome, *, finished=False):
        name = f"learner-{index}"
        self.members.pop(name, None)
        self.finished |= {name} if finished or outcome is Outcome.FINISHED else set()
        self.turn({name: Ending(outcome)})
        self.turn()

    def starts(self, index):
        return self.actions.count(Start(f"learner-{index}"))

    @property
    def owners(self):
        return [one.owner for one in self.actions if isinstance(one, Appoint)]

    def result(self):
        assert not any(one.active for one in self.learners.processes.values())
        site = SimpleNamespace(is_current=True, is_over=True, merged=True, sites={})
        end = Conclusion(self.context, self.learners, site, training_interrupted=False).exit("")
        return end.status, [failure.code for failure in end.failures], self.unfinished


@pytest.mark.parametrize("finished", [False, True])
@pytest.mark.parametrize("budget", [0, 100])
def test_an_owner_that_is_killed_at_the_end_is_restarted_with_its_role(budget, finished):
    launch = Launch(budget=budget)
    launch.trains(0)
    launch.tokens = 100
    launch.ends(1, Outcome.FINISHED), launch.ends(2, Outcome.FINISHED)
    launch.ends(0, Outcome.KILLED, finished=finished)
    assert launch.starts(0) == 2 and launch.learners.training and launch.unfinished
    launch.ends(0, Outcome.FINISHED)
    assert launch.result() == (0, [], False) and not launch.owners


def test_a_script_without_an_owners_part_is_not_restarted_after_its_budget():
    launch = Launch(budget=100, unfinished=False)
    launch.tokens = 100
    launch.ends(0, Outcome.KILLED)
    assert launch.starts(0) == 1 and not launch.owners


def test_an_error_after_the_loop_is_left_to_the_next_launch():
    launch = Launch()
    launch.ends(1, Outcome.FINISHED), launch.ends(2, Outcome.FINISHED)
    launch.ends(0, Outcome.FAILED, finished=True)
    assert launch.result() == (1, ["failed-after-training"], True) and not launch.owners


@pytest.mark.parametrize("outcome", [Outcome.KILLED, Outcome.STOPPED, Outcome.REFUSED])
@pytest.mark.parametrize("next_is_done", [False, True])
def test_the_next_learner_starts_again_with_the_role_of_an_owner_that_is_gone(outcome, next_is_done):
    launch = Launch(max_restarts=0)
    launch.ends(1, Outcome.FINISHED) if next_is_done else launch.trains(1)
    launch.ends(0, outcome)
    assert launch.owners == [Owner(1, 1)]
    if not next_is_done:
        assert Command(Order.DRAIN, "learner-1") in launch.actions
        launch.ends(1, Outcome.FINISHED)  # Its loop has ended before the drain.
    assert launch.starts(1) == 2 and launch.unfinished
    launch.ends(2, Outcome.FINISHED), launch.ends(1, Outcome.FINISHED)
    assert launch.result() == (0, [], False)


@pytest.mark.parametrize("makes_steps", [False, True])
def test_the_role_leaves_a_learner_that_is_still_restarted_only_if_that_makes_no_steps(makes_steps):
    launch = Launch()
    launch.ends(1, Outcome.FINISHED), launch.ends(2, Outcome.FINISHED)
    for _ in range(4):
        assert not launch.owners
        if makes_steps:
            launch.trains(0)
        launch.turn({"learner-0": Ending(Outcome.KILLED)})
        launch.turn()
    assert launch.owners == ([] if makes_steps else [Owner(1, 1)]) and launch.starts(0) == 5


def test_an_error_that_follows_the_role_stops_the_launch():
    launch = Launch(max_restarts=0)
    launch.ends(0, Outcome.FAILED), launch.ends(1, Outcome.STOPPED), launch.ends(1, Outcome.FAILED)
    assert launch.owners == [Owner(1, 1)] and launch.context.stopping
    launch.ends(2, Outcome.STOPPED)
    assert launch.result() == (1, ["learner-unfinished"], True)


def test_a_learner_that_the_user_has_drained_does_not_get_the_role():
    launch = Launch(max_restarts=0)
    launch.ends(1, Outcome.STOPPED), launch.ends(0, Outcome.KILLED)
    assert launch.owners == [Owner(2, 1)] and launch.starts(1) == 1


@pytest.mark.parametrize(("stored", "owner"), [((1, 1), (1, 1)), ((5, 2), (0, 3))])
def test_a_further_launch_starts_the_last_owner_for_the_end_of_the_script(stored, owner):
    launch = Launch(budget=100, tokens=100, owner=stored)
    assert [one for one in launch.actions if isinstance(one, Appoint | Start)] == [
        Appoint(Owner(*owner)),
        Start(f"learner-{owner[0]}"),
    ]


@pytest.mark.parametrize("finished", [False, True])
@pytest.mark.parametrize("tokens", [50, 100])
@pytest.mark.parametrize("index", [0, 2])
def test_a_refusal_of_the_script_stops_all_learners(index, tokens, finished):
    launch = Launch(budget=100)
    launch.tokens = tokens
    launch.ends(index, Outcome.SCRIPT_REFUSED, finished=finished)
    assert launch.context.stopping and launch.starts(index) == 1 and not launch.owners
    assert [(one.code, one.log_of) for one in launch.context.failures] == [("learner-unfinished", f"learner-{index}")]
