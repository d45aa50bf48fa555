"""ShareLoader over iterable datasets that keep a place, have files, or divide themselves. See also test_data.py."""

import copy
import json
from collections import UserDict, namedtuple
from pathlib import Path
from types import SimpleNamespace

import pytest
import torch
import torch.distributed.checkpoint as dcp
from ranks import on_all
from stream_ranks import batches, continued, island, job, samples
from streams import Files, Remembering, SelfDividing
from torch.utils.data import IterableDataset
from toys import small_model

import diloco
from diloco.data import ShareLoader

UNEVEN = [40, 3, 0, 25, 9, 0, 31, 2, 0, 10]


def test_a_loop_that_is_entered_again_skips_and_rereads_nothing():
    loader = ShareLoader(Remembering(5000), (0, 1), 8)
    assert [sample for _ in range(10) for sample in samples([loader], 50)] == list(range(4000))
    assert len(loader.dataset.read) == 4008
    assert samples([copy.deepcopy(loader)], 1) == list(range(4000, 4008))


@pytest.mark.parametrize("kind", [Remembering, Files])
@pytest.mark.parametrize("steps", [16, 17, 800])
def test_resuming_reads_at_most_sixteen_steps_again(kind, steps):
    first, second = ([ShareLoader(kind(4000), (1, 2), 2)] for _ in range(2))
    samples(first, steps)
    assert samples(continued(second, first), 1) == samples(first, 1)
    assert len(second[0].dataset.read) <= (16 + 2) * 2 * 2


@pytest.mark.parametrize("kind", [Remembering, Files])
@pytest.mark.parametrize("loader_first", [False, True])
def test_a_state_that_the_script_loads_into_its_own_dataset_holds(kind, loader_first):
    dataset = kind(100)
    early = ShareLoader(dataset, (1, 2), 2)
    dataset.load_state_dict({"at": 40})
    loader = early if loader_first else ShareLoader(dataset, (1, 2), 2)
    assert samples([loader], 1) + samples([loader], 1) == [41, 43, 45, 47]


@pytest.mark.parametrize("ranks", [2, 3, 4])
@pytest.mark.parametrize("drop_last", [False, True])
def test_ranks_with_unequal_files_end_each_epoch_together(ranks, drop_last, caplog):
    with job():
        loaders = island(lambda _: Files(UNEVEN), ranks, (0, 1), 4, drop_last=drop_last)
        for epoch in (1, 2):
            seen = samples(loaders)
            assert loaders[0].epoch == epoch
            if drop_last:
                assert 120 - 2 * 4 * ranks < len(set(seen)) == len(seen) and len(seen) % (4 * ranks) == 0
            else:
                assert set(seen) == set(range(120)) and len(seen) < 120 + 4 * ranks
                assert (
                    ("repeat another's batch" in caplog.text) == ("[uneven-ranks]" in caplog.text) == (len(seen) > 120)
                )
    assert sum(len(loader.dataset.read) for loader in loaders) == 2 * 120 + 4 * ranks  # The ranks compare four.
    assert "per_rank=True" not in caplog.text


class Encoding(UserDict):
    ids = property(lambda self: self["ids"])


@pytest.mark.parametrize("kind", [Encoding, namedtuple("Named", "ids"), SimpleNamespace])
def test_a_rank_that_runs_out_gets_batches_of_any_class_and_unpickles_nothing(kind, monkeypatch, caplog):
    monkeypatch.delattr("pickle.loads")
    with job():
        loaders = island(lambda _: Files([40, 8]), 2, (0, 1), 4, collate_fn=lambda ids: kind(ids=torch.tensor(ids)))
        for _ in range(2):
            first, second = on_all(2, lambda rank: list(loaders[rank]))
            assert len(first) == len(second) and {type(batch) for batch in second} == {kind}
            assert sorted(torch.cat([batch.ids for batch in first + second]).tolist()) == list(range(48))
    assert ("all ranks read the rest" in caplog.text) == (kind is SimpleNamespace)


def test_a_batch_that_only_one_rank_can_read_must_be_plain():
    with job(), pytest.raises(TypeError, match=r"got set\). Let collate_fn"):
        loaders = island(lambda rank: Remembering(1 + rank), 2, (0, 1), per_rank=True, collate_fn=set)
        on_all(2, lambda rank: list(loaders[rank]))


def test_ranks_that_have_divided_the_files_already_are_noticed(caplog):
    with job():
        samples(island(lambda rank: Files(8).shard(2, rank), 2, (0, 1)))
        assert "per_rank=True" in caplog.text
        with pytest.raises(ValueError, match=r"got ones of \[2, 1\] files"):
            samples(island(lambda rank: Files(3).shard(2, rank), 2, (0, 1)))
        mended = island(lambda rank: Files([2] * 3).shard(2, rank), 2, (0, 1), per_rank=True)
        assert sorted(samples(mended)) == list(range(6))


@pytest.mark.parametrize(("before", "after"), [(2, 3), (3, 2), (3, 1), (1, 3)])
def test_one_ranks_state_continues_the_files_at_other_ranks_and_batches(before, after):
    with job():
        old = island(lambda _: Files(UNEVEN), before, (0, 1), 2)
        seen = samples(old, 18)
        rest = samples(continued(island(lambda _: Files(UNEVEN), after, (0, 1), 1), old))
    assert sorted(seen + rest) == list(range(120))


def test_tensor_parallel_ranks_get_the_same_batches(monkeypatch):
    class OnePerProcess(dict):
        def __getitem__(self, key):
            return 1

    monkeypatch.setattr("diloco._learner.data.stream_ranks._streams", OnePerProcess())
    with job():
        got = on_all(4, lambda rank: batches(ShareLoader(Files(UNEVEN), (0, 1), ranks=(rank // 2, 2))))
    assert got[0] == got[1] and got[2] == got[3] and sorted(got[0] + got[2]) == [[one] for one in range(120)]


def test_a_stream_that_divides_itself_by_rank_is_noticed_and_the_remedy_works(caplog):
    def own(rank):
        return SelfDividing([range(50), range(50, 80)][rank])

    with job():
        samples(island(lambda _: own(0), 2, (0, 1), 5))
        assert "reads 2 times as much" in caplog.text and "per_rank=True" not in caplog.text
        samples(island(own, 2, (0, 1), 5), 1)
        assert "per_rank=True" in caplog.text
        caplog.clear()
        first, second = (island(own, 2, (0, 1), 5, per_rank=True) for _ in range(2))
        assert sorted(samples(first, 3) + samples(continued(second, first))) == list(range(80))
        assert not caplog.text
        with pytest.raises(ValueError, match="divides itself into 2 by rank"):
            samples(continued(island(own, 1, (0, 1), per_rank=True), first))


@pytest.mark.parametrize("make", [lambda: SelfDividing(range(90)), lambda: Files(90)], ids=["itself", "files"])
def test_all_workers_read_and_their_position_loads_without_them(make, caplog):
    first = [ShareLoader(make(), (0, 1), 2, num_workers=3)]
    seen = samples(first, 7)
    assert seen[:6] == [0, 3, 1, 4, 2, 5]
    rest = samples(continued([ShareLoader(make(), (0, 1), 2)], first))
    assert rest == samples(first) and sorted(seen + rest) == list(range(90)) and not caplog.text


def test_workers_that_would_repeat_each_other_are_not_used(caplog):
    class Augmented(IterableDataset):
        def __iter__(self):
            return (sample + torch.rand(()) / 2 for sample in range(9))

    assert list(map(int, samples([ShareLoader(Augmented(), (0, 1), num_workers=2)]))) == list(range(9))
    assert "all would yield the same samples" in caplog.text


def test_several_strands_continue_from_the_token_count(caplog):
    first, second = (ShareLoader(Files(UNEVEN), (0, 1), 4, num_workers=2) for _ in range(2))
    with (
        diloco.Syncer(preset="none", shutdown_s=0.1) as syncer,
        diloco.Learner(small_model(), syncer.endpoint) as learner,
    ):
        learner.step(len(samples([first], 40)))
        second.resume(learner, len)
    assert batches(second) == batches(first) and second.epoch == 2 and "is read again" in caplog.text


@pytest.mark.filterwarnings("ignore:torch.distributed is")
def test_a_distributed_checkpoint_loads_into_a_new_loader(tmp_path):
    first, second = (ShareLoader(Remembering(99), (0, 2), 2) for _ in range(2))
    batches(first, 20)
    dcp.save({"data": first}, checkpoint_id=tmp_path)
    dcp.load({"data": second}, checkpoint_id=tmp_path)
    assert batches(second) == batches(first)


def test_stored_positions_keep_their_meaning():
    stored = json.loads((Path(__file__).parents[2] / "released/stream-1/positions.json").read_text())
    by_sample = {"share": [1, 2], "samples": None, "epoch": 0, "position": 40}  # as d5b3c54 wrote it
    for dataset, state, expected in [
        (Remembering(200), stored["state"], [81, 83]),
        (Files([50] * 4), stored["files"], [70, 71]),
        (Files([50] * 4), by_sample, [81, 83]),
    ]:
        loader = ShareLoader(dataset, (1, 2), 2)
        loader.load_state_dict(state)
        assert samples([loader], 1) == expected
    with pytest.raises(ValueError, match="saved with 4 files to divide, and the loader has 6"):
        ShareLoader(Files(6), (1, 2)).load_state_dict(stored["files"])
    with pytest.raises(ValueError, match="got format 2"):
        loader.load_state_dict(by_sample | {"position": '{"format": 2}'})


def test_shares_of_a_stream_that_shuffles_with_the_global_generators_are_disjoint():
    class Shuffled(IterableDataset):
        def __iter__(self):
            for block in torch.arange(120).view(3, 40):
                yield from block[torch.randperm(40)].tolist()

    def collate(ids):
        noise.append(torch.rand(()).item())
        return torch.tensor(ids)

    seen, noise = [], []
    for index in (0, 1):
        torch.manual_seed(index)
        seen += samples([ShareLoader(Shuffled(), (index, 2), 4, collate_fn=collate)])
    assert sorted(seen) == list(range(120)) and len(set(noise)) == len(noise)
