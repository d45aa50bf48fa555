"""The samples of a simulated run. The weights carry theirs along, wherever a launcher copies them."""

from collections import Counter
from itertools import count


class Weights(int):
    """A fragment's number of outer steps, with the samples in it."""

    samples: tuple


def samples_in(weights):
    """The weights that a scenario starts from have one sample for each step."""
    return getattr(weights, "samples", tuple(range(weights or 0)))


def merged(weights, samples):
    result = Weights(weights + 1)
    result.samples = (*samples_in(weights), *samples)
    return result


class Ledger:
    """Leases the lowest sample that some fragment lacks, as the syncer does, and knows what faults have destroyed."""

    def __init__(self, world):
        self.world = world
        self.destroyed = Counter()  # samples that a fault has taken from some fragment
        self.delivered = set()  # in the present launch of the first site
        self.saved_tokens = 0  # in the last model of this timeline

    def lease(self):
        syncer = self.world.syncer
        learners = [one for site in self.world.sites for one in site.learners.values()]
        taken = set.intersection(*(set(syncer.samples_of(index)) for index in range(syncer.count)))
        taken.update(*(one.undelivered for one in learners))
        return next(one for one in count() if one not in taken)

    def lose_unmerged(self):
        """A launch has failed, and said that its last rounds may be missing."""
        for index in range(self.world.syncer.count):
            self.destroyed.update(self.delivered - {*self.world.syncer.samples_of(index), *self.destroyed})

    def go_back_to(self, weights):
        """The fragments of a snapshot or of a copy may be of different ages."""
        parts = [set(samples_in(one)) for one in weights.values()]
        self.destroyed.update(set.union(*parts) - set.intersection(*parts))
        self.saved_tokens = 0
