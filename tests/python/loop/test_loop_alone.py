"""Without a launcher or an address, the calls of a loop are those of plain Python. With one, they join its run."""

import pytest
import torch
from torch import nn
from torch.utils.data import DataLoader, IterableDataset

import diloco
from diloco._loop.kept import holders_of
from diloco._loop.leaving import has_left_by_break


@pytest.fixture
def optimizer(monkeypatch):
    monkeypatch.setattr(diloco.optimizer, "Learner", None)  # Nothing may connect.
    model = nn.Linear(2, 1)
    return diloco.DiLoCoOptimizer(torch.optim.SGD(model.parameters(), 0.1), model)


def test_steps_are_a_range_and_every_is_a_remainder(optimizer):
    seen = []
    for step in optimizer.steps(10, start=3):
        optimizer.step()
        seen.append((step, optimizer.position, optimizer.every(4), len(list(optimizer.pause(4)))))
    assert seen[1:] == [(step, step, step % 4 == 0, step % 4 == 0 or step == 9) for step in range(4, 10)]
    assert seen[0] == (3, 3, False, 0) and optimizer.state_dict().keys() == {"state", "param_groups"}


def test_batches_begin_the_loader_again(optimizer):
    batches = [(step, batch.tolist()) for step, batch in optimizer.batches(DataLoader(range(3), 2), steps=3)]
    assert batches == [(0, [0, 1]), (1, [2]), (2, [0, 1])]


def test_epochs_count_the_batches_of_their_loader_and_give_it_back(optimizer):
    loader, seen = DataLoader(range(4), 2), []
    for epoch in optimizer.epochs(3, loader, start=1):
        seen += [(epoch, optimizer.position) for _ in loader]
        assert len(list(loader)) == len(loader) == 2 and optimizer.position == seen[-1][1]
    assert seen == [(1, 2), (1, 3), (2, 4), (2, 5)] and type(loader) is DataLoader and optimizer.position == 6


def test_a_break_in_a_pause_ends_the_loop_after_its_pass(optimizer):
    for step in optimizer.steps(100):
        for _ in optimizer.pause(every=10):
            if step == 20:
                break
    assert step == 20


class ProgressBar:
    def __init__(self, iterable):
        self.iterable = iterable

    def __iter__(self):
        for one in self.iterable:  # noqa: UP028 It does not close what it wraps, and neither does tqdm.
            yield one


@pytest.mark.parametrize("around", [iter, enumerate, ProgressBar])
@pytest.mark.parametrize(
    ("leave", "by_break"), [("break", True), ("return", True), ("1 / 0", False), ("raise SystemExit", False)]
)
def test_a_break_is_told_from_an_error(around, leave, by_break):
    found = []

    class Passes:
        def __iter__(self):
            try:
                yield
            except GeneratorExit:
                found.append(has_left_by_break())
                raise

    exec(f"def loop():\n for _ in around(Passes()):\n  {leave}", names := {"around": around, "Passes": Passes})
    try:
        names["loop"]()
    except (ZeroDivisionError, SystemExit):
        assert not by_break
    assert found == [by_break]


def test_a_kept_dictionary_gets_its_values_back_and_its_objects_their_states():
    before, after = ({"loss": loss, "average": nn.Linear(2, 1)} for loss in (0.5, 9.0))
    average = after["average"]
    holders_of(after)["kept 0"].load_state_dict(holders_of(before)["kept 0"].state_dict())
    assert after == {"loss": 0.5, "average": average} and torch.equal(average.weight, before["average"].weight)


class Stream(IterableDataset):
    def __iter__(self):
        yield 0


@pytest.mark.parametrize(
    ("call", "error", "text"),
    [
        (lambda one: one.steps(0), ValueError, "at least 1"),
        (lambda one: one.steps(5, keep=[3]), TypeError, "state_dict"),
        (lambda one: one.every(5), RuntimeError, "expected a loop"),
        (lambda one: one.batches(DataLoader([1])), TypeError, "either steps= or epochs="),
        (lambda one: one.batches([1], steps=1), TypeError, "DataLoader"),
        (lambda one: one.epochs(1, DataLoader([1]), seeed=1), TypeError, "'seeed'"),
        (lambda one: one.epochs(1, DataLoader(Stream())), ValueError, "steps=N"),
        (lambda one: list(one.batches(DataLoader([]), steps=1)), ValueError, "none"),
        (lambda one: [list(one.steps(1)) for _ in range(2)], RuntimeError, "one loop"),
        (lambda one: [bool(one.pause(5)) for _ in one.steps(1)], TypeError, "not in an `if`"),
    ],
)
def test_a_mistake_shows_without_a_run(optimizer, call, error, text):
    with pytest.raises(error, match=text):
        call(optimizer)


def test_a_learner_with_an_address_continues_at_the_runs_step():
    def steps_until(last):
        model, seen = nn.Linear(2, 1), []
        optimizer = diloco.DiLoCoOptimizer(torch.optim.SGD(model.parameters(), 0.1), model, syncer.endpoint)
        for step in optimizer.steps(last + 1):
            seen.append(step)
            model(torch.randn(4, 2)).square().mean().backward()
            optimizer.step(), optimizer.zero_grad()
        return seen

    with diloco.Syncer("127.0.0.1:0") as syncer:
        first, second = steps_until(19), steps_until(39)
    assert first == [*range(19), 18, 19] and second == [*range(20, 39), 38, 39]
