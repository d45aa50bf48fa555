"""diloco.data.ShareLoader: disjoint shares that cover an epoch, and a position that survives a restart."""

from __future__ import annotations

import io
import itertools
import logging
from collections.abc import Iterator
from typing import Any

import pytest
import torch
from streams import Files, Remembering
from torch.utils.data import IterableDataset
from toys import small_model

import diloco
from diloco._base.display.status import unit_of
from diloco._learner.data.sampled import SampledBatches
from diloco.data import ShareLoader


class Stream(IterableDataset):
    """It has no length, and another order in each epoch."""

    def __init__(self, size: int) -> None:
        self.size, self.epoch = size, 0

    def set_epoch(self, epoch: int) -> None:
        self.epoch = epoch

    def __iter__(self) -> Iterator[int]:
        return ((sample + self.epoch) % self.size for sample in range(self.size))


KINDS = pytest.mark.parametrize("kind", [range, Stream, Remembering, Files], ids=["map", "iterable", "state", "files"])


def epoch(loader: ShareLoader) -> list[list[int]]:
    return [batch.tolist() for batch in loader]


def take(loader: ShareLoader, batches: int) -> list[list[int]]:
    endless = itertools.chain.from_iterable(itertools.repeat(loader))
    return [batch.tolist() for batch in itertools.islice(endless, batches)]


def flat(batches: list[list[int]]) -> list[int]:
    return [sample for batch in batches for sample in batch]


@KINDS
@pytest.mark.parametrize("size", [900, 37, 38, 39, 40, 41])
def test_learners_of_any_shape_cover_every_epoch_once(kind: Any, size: int) -> None:
    shapes = [(1, 7), (2, 2), (4, 3)]  # ranks and batch size of each learner
    islands = [
        [ShareLoader(kind(size), (index, 3), batch, ranks=(rank, ranks)) for rank in range(ranks)]
        for index, (ranks, batch) in enumerate(shapes)
    ]
    orders = []
    for _ in range(2):
        seen: list[int] = []
        for loaders in islands:
            ranks = [epoch(loader) for loader in loaders]
            assert len({len(batches) for batches in ranks}) == 1  # or a rank would wait for the others forever
            assert all(1 <= len(batch) <= loaders[0].batch_size for batches in ranks for batch in batches)
            assert kind is not range or len(loaders[0]) == len(ranks[0])
            seen += [sample for batches in ranks for sample in flat(batches)]
        assert sorted(seen) == list(range(size))
        orders.append(seen)
    assert orders[0] != orders[1]


def test_order_follows_shuffle_and_seed() -> None:
    assert epoch(ShareLoader(range(9), (1, 2), 3, shuffle=False)) == [[1, 3, 5], [7]]
    orders = [flat(epoch(ShareLoader(range(50), (0, 1), 5, seed=seed))) for seed in (1, 1, 2)]
    assert orders[0] == orders[1] != orders[2]


@KINDS
def test_the_end_of_an_epoch_is_dropped_on_request_or_padded_for_batches_of_one(kind: Any) -> None:
    def ranks(batch: int, **options: Any) -> list[list[list[int]]]:
        return [epoch(ShareLoader(kind(5), (0, 1), batch, shuffle=False, ranks=(r, 2), **options)) for r in (0, 1)]

    assert ranks(2) == [[[0, 2], [3]], [[1], [4]]]
    assert ranks(2, drop_last=True) == [[[0, 2]], [[1, 3]]]
    assert ranks(1) == [[[0], [2], [4]], [[1], [3], [4]]]


@KINDS
@pytest.mark.parametrize("stop", [0, 3, 5, 7])
def test_a_saved_position_continues_the_share(kind: Any, stop: int) -> None:
    """An epoch has five batches."""
    whole, first, second = (ShareLoader(kind(37), (1, 2), 4) for _ in range(3))
    before = take(first, stop)
    file = io.BytesIO()
    torch.save(first.state_dict(), file)
    second.load_state_dict(torch.load(io.BytesIO(file.getvalue()), weights_only=True))
    assert second.epoch == stop // 5
    assert before + take(second, 12 - stop) == take(whole, 12)


@KINDS
@pytest.mark.parametrize("persistent", [False, True])
def test_batches_that_workers_have_prefetched_do_not_count(kind: Any, persistent: bool) -> None:
    workers = {"num_workers": 2 if kind is range else 1, "prefetch_factor": 4, "persistent_workers": persistent}
    expected = take(ShareLoader(kind(37), (0, 2), 2), 14)
    first, second = (ShareLoader(kind(37), (0, 2), 2, **workers) for _ in range(2))
    assert take(first, 3) == expected[:3]
    second.load_state_dict(first.state_dict())
    assert take(second, 11) == expected[3:]
    assert take(first, 2) == expected[3:5]  # a loop that was left goes on, too


@KINDS
def test_a_position_loads_at_another_number_of_ranks_and_batch_size(kind: Any) -> None:
    old = [ShareLoader(kind(61), (0, 2), 4, ranks=(rank, 2)) for rank in range(2)]
    seen = [sample for loader in old for sample in flat(take(loader, 2))]
    assert old[0].state_dict() == old[1].state_dict()
    for rank in range(3):
        loader = ShareLoader(kind(61), (0, 2), 2, ranks=(rank, 3))
        loader.load_state_dict(old[0].state_dict())
        seen += flat(epoch(loader))
    assert sorted(seen) == sorted(flat(epoch(ShareLoader(kind(61), (0, 2)))))


@KINDS
@pytest.mark.parametrize("tokens", [10, lambda batch: 10 * len(batch)], ids=["number", "function"])
@pytest.mark.parametrize("drop_last", [False, True])
def test_a_learner_without_a_checkpoint_continues_where_the_syncer_saw_it_last(
    kind: Any, tokens: Any, drop_last: bool, caplog: pytest.LogCaptureFixture
) -> None:
    """Three incarnations, the second of which passes the end of the epoch; another learner's tokens do not count."""

    def make() -> ShareLoader:
        return ShareLoader(kind(37), (1, 2), 4, drop_last=drop_last)

    seen: list[list[int]] = []
    with (
        diloco.Syncer(preset="none", num_fragments=3, shutdown_s=0.1) as syncer,
        caplog.at_level(logging.WARNING, "diloco"),
    ):
        with diloco.Learner(small_model(), syncer.endpoint, learner_id="other") as other:
            other.step(1000)
        for steps in (3, 4, 2):
            with diloco.Learner(small_model(), syncer.endpoint, learner_id="a") as learner:
                loader = make()
                assert loader.resume(learner, tokens) == len(flat(seen))
                for batch in take(loader, steps):
                    learner.step(10 * len(batch))
                    seen.append(batch)
                learner.close(finish=True)
    assert seen == take(make(), 9)
    assert "estimated" not in caplog.text


def test_the_samples_of_a_scripts_own_sampler_are_not_called_tokens(syncer) -> None:
    running, batches = syncer(), torch.arange(97).split(16)
    loader = ShareLoader(SampledBatches(range(97), [one.tolist() for one in batches], 0), "lease")
    with diloco.Learner(small_model(), running.endpoint) as learner:
        loader.resume(learner)
        for batch in loader:
            learner.step(len(batch))
        learner.close(finish=True)
    assert unit_of(running.status()) == "samples"


def test_resume_warns_when_it_estimates_or_cannot_ask(nobody: str, caplog: pytest.LogCaptureFixture) -> None:
    loader = ShareLoader(range(8), (0, 1), shuffle=False)
    with diloco.Learner(small_model(), nobody) as learner:
        assert loader.resume(learner) == 0
    assert "cannot ask the syncer how much this learner has trained" in caplog.text
    with diloco.Syncer(preset="none", shutdown_s=0.1) as syncer:
        with diloco.Learner(small_model(), syncer.endpoint, learner_id="a") as learner:
            learner.step(14)
            learner.close(finish=True)
        with diloco.Learner(small_model(), syncer.endpoint, learner_id="a") as learner:
            assert loader.resume(learner, lambda batch: int(batch.sum())) == 4
            with pytest.raises(ValueError, match="expected more than 0 tokens per sample"):
                loader.resume(learner, 0)
    assert "estimated from 3.5 tokens per sample" in caplog.text


def test_an_iterable_dataset_is_read_by_one_worker(caplog: pytest.LogCaptureFixture) -> None:
    assert epoch(ShareLoader(Stream(6), (0, 2), 2, num_workers=3, collate_fn=torch.tensor)) == [[0, 2], [4]]
    assert "read by one worker, not by 3" in caplog.text and "[slow-reading]" in caplog.text


@pytest.mark.parametrize(
    ("options", "message"),
    [
        *[({"share": bad}, r"share: expected \(index, count\)") for bad in ((2, 2), (-1, 2), 1, (0.0, 2), "ab")],
        ({"ranks": (1, 1)}, r"ranks: expected \(index, count\)"),
        ({"batch_size": 0}, "batch_size: expected a whole number"),
        ({"sampler": [0]}, "expected no sampler="),
        ({"in_order": False}, "in_order=False"),
        ({"share": (0, 9)}, "expected a sample for each of 9 shares, got 8"),
        ({"batch_size": 5, "drop_last": True}, "has 4 samples; expected at least 5"),
        ({"dataset": Stream(8), "batch_size": 5, "drop_last": True}, "has 4 samples; expected at least 5"),
        ({"dataset": Stream(0)}, "has 0 samples; expected at least 1"),
    ],
)
def test_refuses_what_it_cannot_share(options: dict[str, Any], message: str) -> None:
    with pytest.raises(ValueError, match=message):
        epoch(ShareLoader(**{"dataset": range(8), "share": (0, 2)} | options))


@pytest.mark.parametrize("other", [{"share": (1, 2)}, {"seed": 1}, {"shuffle": False}, {"dataset": range(9)}])
def test_refuses_a_position_in_another_order(other: dict[str, Any]) -> None:
    same = {"dataset": range(8), "share": (0, 2)}
    with pytest.raises(ValueError, match="this position was saved with"):
        ShareLoader(**same | other).load_state_dict(ShareLoader(**same).state_dict())
