"""Learners in the test's own process that train on numbered samples."""

import threading
from itertools import chain, islice, repeat

from counting import BatchCounter, batches_in
from toys import small_model

import diloco
from diloco._base import shard_status
from diloco._learner.data.courier import Courier


def let_replies_arrive():
    """A real step takes longer than a request. Waiting here keeps the tests independent of the machine's load."""
    for thread in threading.enumerate():
        while isinstance(thread, Courier) and thread.is_alive() and thread.busy.locked():
            thread.join(2e-4)


def one_call(learner, loader):
    learner.recover(data=loader, patience_s=0.5)  # Other learners of this process make no steps meanwhile.


def attach(learner, loader):
    loader.attach(learner)


class Incarnation:
    def __init__(self, cleanup, at, name, loader, begin=attach, tally=None):
        self.model, self._tally = BatchCounter(Tally.MOST) if tally else small_model(), tally
        self.learner = diloco.Learner(self.model, getattr(at, "endpoint", at), learner_id=name, join_timeout_s=100)
        cleanup.callback(self.learner.close, 0.1)
        begin(self.learner, loader)
        self.loader, self.batches = loader, chain.from_iterable(repeat(loader))

    def train(self, steps):
        seen = []
        for batch in islice(self.batches, steps):
            seen += (numbers := (batch["id"] if isinstance(batch, dict) else batch).tolist())
            if self._tally:
                self._tally.count(self.model, numbers)
            self.learner.step(len(numbers))
            let_replies_arrive()
        return seen

    def stop(self):
        self.learner.close(finish=True)

    def kill(self):
        """It makes no last report."""
        diloco.learner.runtime_of(self.learner).session.readers.attached.clear()
        self.learner.close(0.1)


def written_off(run):
    """Returns the tokens that the run has given back, whose samples must come again."""
    return shard_status.written_off(run.status())


class Tally:
    """Finds out from the weights which samples its learners have trained on."""

    MOST = 8192  # batches

    def __init__(self):
        self._batches = []

    def count(self, model, samples):
        for part in model.counts:
            part.data.numpy()[len(self._batches)] += 1
        self._batches.append(samples)

    def covered(self, incarnations, samples):
        """Stops the learners, and returns the coverage by the batches that all parts of the final weights have."""
        for one in incarnations:
            one.stop()
        merged = set.intersection(*batches_in(one.model.state_dict()))
        return _covered(chain(*(self._batches[at] for at in sorted(merged))), samples)


def _covered(seen, samples):
    """Returns the share of the samples that came before more than 1 % were repeated."""
    distinct = set()
    for count, sample in enumerate(seen, 1):
        distinct.add(sample)
        if count - len(distinct) > 0.01 * samples:
            break
    return len(distinct) / samples
