"""Each sample of a leased stream is read once, although its shuffle has no seed or its files are very unequal."""

import os
import random
from collections import Counter
from types import SimpleNamespace

import numpy as np
import pytest
from readers import Incarnation
from streams import Files
from torch.utils.data import DataLoader, IterableDataset, get_worker_info

from diloco._loop.share import share_of
from diloco.data import ByFile, ShareLoader

SAMPLES = 800
SIZES = [20] * 12 + [420] + [20] * 7


def shuffle(samples, rng=None, seed=None):
    """It has the name and the traits of webdataset's."""
    rng = rng or random.Random(os.urandom(8) if seed is None else seed)
    samples = list(samples)
    return (samples.pop(rng.randint(0, len(samples) - 1)) for _ in range(len(samples)))


shuffle.__module__, shuffle.__name__ = "webdataset.filters", "_shuffle"


class Pipeline(IterableDataset):
    """The first shuffle has a seed that each process draws for itself, and the second has none."""

    def __init__(self):
        self.pipeline = [SimpleNamespace(f=shuffle, args=(), kw={"seed": seed}) for seed in (os.urandom(8), None)]

    def __iter__(self):
        samples = range(SAMPLES)
        for stage in self.pipeline:
            samples = stage.f(samples, **stage.kw)
        return samples


class Shuffled(IterableDataset):
    def __init__(self, generator):
        self._generator, self.own = generator, np.random.default_rng(0)

    def __iter__(self):
        return iter(self._generator(self).permutation(SAMPLES).tolist())


def seen_by_two(cleanup, run, make, **options):
    """Returns how often each sample comes in the steps of one epoch."""
    incarnations = [Incarnation(cleanup, run, name, ShareLoader(make(), "lease", 4, **options)) for name in "ab"]
    return Counter(sample for _ in range(SAMPLES // 8) for one in incarnations for sample in one.train(1))


@pytest.mark.parametrize(
    ("make", "workers"),
    [(Pipeline, 0), (lambda: Shuffled(lambda _: np.random.default_rng(get_worker_info().seed)), 1)],
    ids=["clock", "worker"],
)
def test_a_shuffle_without_a_seed_has_one_order_in_all_learners(cleanup, syncer, make, workers):
    assert len(seen_by_two(cleanup, syncer(), make, num_workers=workers)) >= 0.93 * SAMPLES


def test_a_stream_whose_order_cannot_be_repeated_is_refused(cleanup, syncer):
    run, stream = syncer(), Shuffled(lambda _: np.random.default_rng())
    with pytest.raises(ValueError, match=r"one order in all learners.*identity=.*\[refused-data\]"):
        Incarnation(cleanup, run, "a", ShareLoader(stream, "lease", 4))
    assert len(Incarnation(cleanup, run, "b", ShareLoader(stream, "lease", 4, identity="new samples")).train(2)) == 8


def test_a_stream_with_a_seeded_generator_of_its_own_is_not_refused(cleanup, syncer):
    assert len(seen_by_two(cleanup, syncer(), lambda: Shuffled(lambda stream: stream.own))) >= 0.93 * SAMPLES


def of_hugging_face(folder):
    files = [folder / f"{at:02}.jsonl" for at in range(len(SIZES))]
    for at, file in enumerate(files):
        file.write_text("".join(f'{{"id": {sum(SIZES[:at]) + row}}}\n' for row in range(SIZES[at])))
    datasets = pytest.importorskip("datasets")
    return datasets.load_dataset("json", data_files=list(map(str, files)), split="train", streaming=True)


@pytest.mark.parametrize("make", [of_hugging_face, lambda _: ByFile(range(SAMPLES), SIZES)], ids=["files", "ByFile"])
def test_a_file_with_half_of_the_samples_is_read_within_its_epoch(cleanup, syncer, tmp_path, make):
    assert len(seen_by_two(cleanup, syncer(), lambda: make(tmp_path))) >= 0.93 * SAMPLES


def test_such_a_file_is_named_if_its_size_was_not_known(cleanup, syncer, caplog):
    stream = Files(0)
    stream.files = [list(range(sum(SIZES[:at]), sum(SIZES[: at + 1]))) for at in range(len(SIZES))]
    run = syncer()
    incarnations = [Incarnation(cleanup, run, name, ShareLoader(stream, "lease", 4)) for name in "ab"]
    for _ in range(150):
        for one in incarnations:
            one.train(1)
    assert "has 420 samples and others about 20" in caplog.text


def test_a_stream_that_forms_its_own_batches_is_leased_by_batch(cleanup, syncer):
    class Batched(IterableDataset):
        def __iter__(self):
            return iter(np.arange(SAMPLES).reshape(-1, 4))

    run = syncer()
    incarnations = [
        Incarnation(cleanup, run, name, share_of(DataLoader(Batched(), None), "lease", 0, (0, 1))) for name in "ab"
    ]
    batches = [one.train(1) for _ in range(20) for one in incarnations]
    assert len({batch[0] for batch in batches}) == 40
    assert all(batch == list(range(batch[0], batch[0] + 4)) for batch in batches)
