"""ShareLoader with the streaming datasets of Hugging Face, and with torchdata's loader."""

import json
from unittest.mock import Mock

import pytest
from launch import run_diloco
from launched import logs
from readers import Incarnation, Tally, written_off
from stream_ranks import continued, island, job, samples

from diloco._C_light import DataOrigin
from diloco._loop.plan import share_for
from diloco._loop.share import share_of
from diloco.data import ShareLoader, begin_at

datasets = pytest.importorskip("datasets")
LENGTHS = [80 + 7 * (file % 6) for file in range(41)]
ALL = list(range(sum(LENGTHS)))


@pytest.fixture(scope="module")
def folder(tmp_path_factory):
    folder, numbers = tmp_path_factory.mktemp("files"), iter(ALL)
    for file, length in enumerate(LENGTHS):
        datasets.Dataset.from_dict({"id": [next(numbers) for _ in range(length)]}).to_parquet(
            folder / f"{file:02}.parquet"
        )
    return folder


@pytest.fixture(scope="module")
def stream(folder):
    return datasets.IterableDataset.from_parquet(f"{folder}/*.parquet", cache_dir=str(folder / "cache"))


def counting(stream, read):
    return stream.map(lambda row: read.append(row["id"]) or row)


def test_a_rank_reads_little_more_than_it_trains_on(stream, record_property):
    seen = []
    with job():
        for index, ranks in enumerate((2, 3)):
            read = [[] for _ in range(ranks)]
            own = samples(island(lambda rank, read=read: counting(stream, read[rank]), ranks, (index, 2), 8))
            record_property(f"read by one of {ranks}", ratio := max(map(len, read)) * ranks / len(own))
            assert 0.9 < ratio <= 1.2
            seen += set(own)
    assert sorted(seen) == ALL


@pytest.mark.parametrize("steps", [30, 400, 700])
def test_resuming_reads_as_little_at_any_position(stream, steps, record_property):
    read = []
    first, second = ([ShareLoader(counting(stream, into), (0, 2), 4)] for into in ([], read))
    samples(first, steps)
    assert samples(continued(second, first), 1) == samples(first, 1)
    record_property("read to resume", len(read))
    assert 0 < len(read) <= 18 * 4
    assert samples(second, 400) == samples(first, 400)


def test_shuffled_shares_are_disjoint_and_say_what_resuming_loses(stream, caplog):
    a, b, again = ([ShareLoader(stream.shuffle(1, buffer_size=50), (index, 2), 8)] for index in (0, 1, 1))
    first, second, other = samples(a), samples(a), samples(b)
    assert first != second and sorted(first + other) == sorted(second + other) == ALL
    seen = samples(b, 40)
    assert "lacks its shuffle buffer" not in caplog.text
    assert len(set(other) - {*seen, *samples(continued(again, b))}) <= 2 * 50
    assert "lacks its shuffle buffer" in caplog.text


@pytest.mark.parametrize("share", [(0, 1), (1, 2)])
def test_a_position_that_an_earlier_release_has_noted_in_the_dataset_is_continued(stream, share, caplog):
    first, second, placed = (ShareLoader(stream.shard(1, 0), share, 8) for _ in range(3))
    start = samples([first], 30)
    for loader in (second, placed):
        loader.dataset.load_state_dict(first.dataset.state_dict() | {"diloco": first.state_dict()})
    for steps in (3, None, 3):
        assert samples([second], steps) == samples([first], steps)
    placed.load_state_dict(placed.state_dict())
    assert samples([placed], 30) == start and not caplog.text
    with pytest.raises(ValueError, match="saved with share"):
        samples([ShareLoader(second.dataset, (0, 2))], 1)


@pytest.mark.parametrize("shares", [1, 2])
def test_the_state_of_a_dataset_that_was_read_directly_is_continued(stream, shares, caplog):
    """The loader of d5b3c54 read it that way."""
    read, own = stream.map(dict), stream.map(dict)
    next(row for row in read if row["id"] == 299)
    own.load_state_dict(read.state_dict())
    first, second = ([ShareLoader(one, (0, shares), 8)] for one in (own, stream.map(dict)))
    assert samples(first, 20) + samples(continued(second, first)) == ALL[300::shares]
    assert len(set(samples(second))) == len(ALL[::shares])
    assert ("the shares overlap" in caplog.text) == (shares > 1)


def test_held_out_samples_stay_out(stream, caplog):
    rest = stream.shuffle(1, buffer_size=50).skip(300).with_format("torch")
    first, second = ([ShareLoader(rest, (index, 2), 8)] for index in (0, 1))
    assert sorted(samples(first) + samples(second)) == sorted(int(row["id"]) for row in rest)
    assert "in place of skip() and take()" in caplog.text


def test_a_dataset_that_is_split_by_node_is_not_split_again(stream):
    from datasets.distributed import split_dataset_by_node

    with job():
        assert set(samples(island(lambda rank: split_dataset_by_node(stream, rank, 2), 2, (0, 1), 8))) == set(ALL)


@pytest.mark.parametrize("shuffle", [False, True])
def test_a_trainers_stateful_loader_becomes_a_share(shuffle):
    loader = pytest.importorskip("torchdata.stateful_dataloader").StatefulDataLoader(range(40), 4, shuffle=shuffle)
    assert samples([share_of(loader, (1, 2), 0, (0, 1))]) == samples(
        [ShareLoader(range(40), (1, 2), 4, shuffle=shuffle)]
    )


def test_a_renamed_field_of_the_library_is_noticed(stream, monkeypatch):
    monkeypatch.delattr(datasets.iterable_dataset, "SkipExamplesIterable")
    with pytest.raises(RuntimeError, match="SkipExamplesIterable is missing"):
        ShareLoader(stream, (0, 2))


@pytest.mark.parametrize("shuffled", [False, True])
def test_leased_files_are_covered_with_three_speeds_a_late_site_kills_and_a_stop(
    stream, syncer, cleanup, tmp_path, record_property, shuffled
):
    stream = stream.shuffle(1, buffer_size=20) if shuffled else stream
    read, trained, seen, incarnations = {1: [], 2: [], 3: []}, {1: 0, 2: 0, 3: 0}, [], {}

    tally = Tally()

    def start(*speeds):
        for speed in speeds:
            incarnations[speed] = Incarnation(
                cleanup, run, f"l{speed}", ShareLoader(counting(stream, read[speed]), "lease", 2), tally=tally
            )

    def train_up_to(share):
        while len(seen) < share * len(ALL):
            for speed, one in incarnations.items():
                seen.extend(own := one.train(speed))
                trained[speed] += len(own)

    run = syncer(options=["--state-dir", str(tmp_path)], preset="auto")
    start(1, 3)
    train_up_to(0.15)
    start(2)
    for share, killed in ((0.3, 3), (0.45, 2)):
        train_up_to(share)
        incarnations[killed].kill()
        start(killed)
    train_up_to(0.6)
    for one in incarnations.values():
        one.stop()
    run.stop()
    run = syncer(options=["--state-dir", str(tmp_path)], preset="auto")
    start(2, 3, 1)
    train_up_to(1.02 + written_off(run) / len(ALL))
    record_property("covered", covered := tally.covered(incarnations.values(), len(ALL)))
    record_property("read over trained", most := max(len(read[speed]) / trained[speed] for speed in read))
    assert covered >= 0.95 and 1 < most <= 1.2


def test_shuffled_files_have_orders_of_their_own_and_no_pause_between_them(stream, syncer, cleanup, monkeypatch):
    monkeypatch.setattr(datasets.config, "SLEEP_TIME_ON_THREADS_SHUTDOWN", 5)
    monkeypatch.setattr(datasets.iterable_dataset, "time", clock := Mock())
    one = Incarnation(cleanup, syncer(), "a", ShareLoader(stream.shuffle(1), "lease", max(LENGTHS)))
    files = [one.train(1) for _ in range(8)]
    assert len({tuple(sample - min(file) for sample in file) for file in files}) == 8
    assert {call.args for call in clock.sleep.call_args_list} == {(0,)}


STAGES = {
    "rows": lambda stream: stream,
    "batches": lambda stream: stream.map(lambda rows: {"id": rows["id"][::-2]}, batched=True, batch_size=6),
    "filter": lambda stream: stream.filter(lambda row: row["id"] % 3).with_format("torch"),
}


@pytest.mark.parametrize("files", [1, 16])
@pytest.mark.parametrize("stages", STAGES)
def test_a_shuffled_stream_continues_exactly_and_maps_little_again(syncer, cleanup, files, stages):
    shuffled = datasets.Dataset.from_dict({"id": range(32_000)}).to_iterable_dataset(files).shuffle(1, buffer_size=50)

    def incarnation(run, steps):
        one = Incarnation(cleanup, run, "a", ShareLoader(STAGES[stages](counting(shuffled, mapped := [])), "lease", 2))
        seen = one.train(steps)
        one.stop()
        return seen, len(mapped)

    run = syncer()
    (first, at_first), (second, _), (third, to_continue) = (incarnation(run, steps) for steps in (400, 20, 1))
    assert first + second + third == incarnation(syncer(), 421)[0]
    assert to_continue < at_first / (2 if files == 1 else 5)


def test_leases_keep_held_out_samples_out_and_lose_no_shuffled_ones(stream, syncer, cleanup):
    rest, run, seen = stream.shuffle(1, buffer_size=50).skip(300), syncer(), []
    for _ in range(2):
        one = Incarnation(cleanup, run, "a", ShareLoader(rest, "lease", 8))
        seen += one.train(50)
        one.stop()
    assert seen == [row["id"] for row in rest.take(800)]


@pytest.mark.parametrize(
    ("share", "skipped", "first"),
    [("lease", sum(LENGTHS[:3]) + 9, sum(LENGTHS[:3])), ((0, 1), 300, 300), ((0, 2), 300, 150)],
)
def test_a_new_run_skips_what_a_checkpoint_has_read_of_the_files(
    stream, syncer, cleanup, caplog, share, skipped, first
):
    begin_at(loader := ShareLoader(stream, share, 8), DataOrigin(skipped, 0.5))
    assert Incarnation(cleanup, syncer(), "a", loader).train(2) == ALL[first : first + 16]
    assert ("[data-position]" in caplog.text) == (share == (0, 2))


SCRIPT = """
import itertools, json, sys, datasets, torch, diloco
folder, own, steps = sys.argv[1:]
torch.distributed.init_process_group("gloo")
stream = datasets.IterableDataset.from_parquet(f"{folder}/*.parquet", cache_dir=f"{folder}/cache")
loader = diloco.data.ShareLoader(stream, diloco.data.share(), 8, num_workers=2)
model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(1, 4))
optimizer = diloco.DiLoCoOptimizer(torch.optim.AdamW(model.parameters()), model)
optimizer.recover(own={"data": loader})
with open(f"{own}/seen-{torch.distributed.get_rank()}", "a") as seen:
    for batch in itertools.islice(loader, int(steps)):
        print(batch["id"].tolist(), file=seen)
        optimizer.zero_grad()
        model(batch["id"][:, None] / 4000).square().mean().backward()
        optimizer.add_tokens(len(batch["id"]))
        optimizer.step()
optimizer.close(finish=True)
"""


@pytest.mark.timeout(300)
@pytest.mark.usefixtures("warm_starts")
@pytest.mark.parametrize("sites", [[], ["--listen", "127.0.0.1:0"]], ids=["fixed", "leased"])
def test_a_launched_island_with_workers_reads_an_epoch_over_two_launches(folder, tmp_path, sites):
    (tmp_path / "train.py").write_text(SCRIPT)
    out = tmp_path / "run"
    for steps in (100, 9999):
        words = ["--learners", 1, "--ranks", 2, "--preset", "auto", "--out", out, tmp_path / "train.py"]
        done = run_diloco("launch", *sites, *words, folder, "{learner_dir}", steps)
        assert done.returncode == 0 and "read again" not in done.stdout, done.stdout + done.stderr + logs(out)
    lines = [line for file in out.glob("learners/learner-0/seen-*") for line in file.read_text().splitlines()]
    assert sorted(sample for line in set(lines) for sample in json.loads(line)) == ALL
    assert len(lines) <= len(set(lines)) + (max(LENGTHS) / 8 + 1 if sites else 1)  # One rank ends the last file.


def test_a_learner_that_is_added_for_a_later_stage_skips_nothing_of_its_stream(stream, syncer, cleanup):
    run = syncer()
    for name, data, first in (("a", stream, 300), ("b", stream.skip(1000), 1000)):
        begin_at(loader := ShareLoader(data, (0, 1), 8), DataOrigin(300, 0.5))
        one = Incarnation(cleanup, run, name, loader)
        assert one.train(2) == ALL[first : first + 16]
        one.stop()


def test_a_script_under_trainer_leases_its_stream_unless_the_run_has_it_in_shares(stream, syncer, cleanup, monkeypatch):
    monkeypatch.setenv("DILOCO_SYNCER", (run := syncer()).endpoint)
    few = stream.shard(21, 0)
    assert few.num_shards == 2 and share_for(few) == "lease"
    one = Incarnation(cleanup, run, "a", ShareLoader(few, (0, 2), 8))
    one.train(2), one.stop()
    assert (share_for(few), share_for(stream)) == ((0, 1), "lease")
