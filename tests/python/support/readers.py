"""Learners in the test's own process that train on numbered samples."""

import threading
from itertools import chain, islice, repeat

from toys import small_model

import diloco
from diloco._base import shard_status


def let_replies_arrive():
    """A real step takes longer than a request. Waiting here keeps the tests independent of the machine's load."""
    for thread in threading.enumerate():
        if thread.name == "diloco-lease":
            thread.join()


def one_call(learner, loader):
    learner.recover(data=loader, patience_s=0.5)  # Other learners of this process make no steps meanwhile.


def attach(learner, loader):
    loader.attach(learner)


class Life:
    def __init__(self, cleanup, at, name, loader, begin=attach):
        self.learner = diloco.Learner(small_model(), getattr(at, "endpoint", at), learner_id=name, join_timeout_s=100)
        cleanup.callback(self.learner.close, 0.1)
        begin(self.learner, loader)
        self.loader, self.batches = loader, chain.from_iterable(repeat(loader))

    def train(self, steps):
        seen = []
        for batch in islice(self.batches, steps):
            seen += (numbers := (batch["id"] if isinstance(batch, dict) else batch).tolist())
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


def covered(seen, samples, given_back):
    """The share of the samples that were trained on before more than 1 % were repeated without need."""
    distinct = set()
    for count, sample in enumerate(seen, 1):
        distinct.add(sample)
        if count - len(distinct) > 0.01 * samples + given_back:
            break
    return len(distinct) / samples
