"""A leased stream whose files come and go, or are repeated."""

from collections import Counter

import pytest
from readers import Incarnation
from streams import Files

from diloco.data import ShareLoader

ROWS = 12  # of a file


def rows(files):
    return ({"id": ROWS * file + row} for file in files for row in range(ROWS))


def ids(files):
    return [row["id"] for row in rows(files)]


def own(files):
    stream = Files(0)
    stream.files = [ids([file]) for file in files]
    return stream


def of_hugging_face(files):
    return pytest.importorskip("datasets").IterableDataset.from_generator(rows, gen_kwargs={"files": list(files)})


@pytest.fixture
def train(cleanup, syncer, tmp_path):
    """Makes a launch that ends after so many steps of four samples, or with its epoch."""

    def launch(stream, steps=1000, loops=1):
        run = syncer(options=["--state-dir", str(tmp_path)])
        one, seen = Incarnation(cleanup, run, "a", ShareLoader(stream, "lease", 4)), []
        for _ in range(loops):
            one.batches = iter(one.loader)
            seen += one.train(steps - len(seen) // 4)
        one.stop()
        run.stop()
        return seen, one.loader.epoch

    return launch


@pytest.mark.parametrize("stream", [own, of_hugging_face])
@pytest.mark.parametrize("epoch", [0, 1])
def test_an_epoch_goes_on_with_the_unread_files_when_files_come_and_go(train, stream, epoch):
    seen = train(stream(range(24)), 72 * epoch + 31, 1 + epoch)[0][24 * ROWS * epoch :]
    seen += train(stream([file for file in range(24) if file not in (0, 19)]), 10)[0]
    rest, next_epoch = train(stream(last := [30, 31, *range(1, 24)]))
    assert max(Counter(seen + rest).values()) == 1 and set(seen + rest) >= set(ids(last)) and next_epoch == epoch + 1


@pytest.mark.parametrize("stream", [own, of_hugging_face])
def test_an_exchange_of_files_at_an_equal_count_is_noticed(train, stream, caplog):
    for _ in range(2):
        train(stream(range(24)), 20)
    assert "[data-position]" not in caplog.text
    train(stream([file for file in range(25) if file != 5]), 1)
    assert "is not the one that the run has read there" in caplog.text and "[data-position]" in caplog.text


def test_a_shuffled_stream_repeats_only_its_begun_file(train):
    def shuffled(files):
        return of_hugging_face(files).shuffle(seed=0, buffer_size=5)

    seen = train(shuffled(range(24)), 31)[0] + train(shuffled(range(1, 24)))[0]
    assert set(seen) >= set(ids(range(1, 24))) and len(seen) - len(set(seen)) < ROWS


def test_a_stage_after_a_whole_epoch_reads_its_selection_of_the_files_again(train):
    train(own(range(24)))
    assert train(own(range(16))) == (ids(range(16)), 1)


@pytest.mark.parametrize(("times", "passes", "epoch"), [(None, 3, 0), (2, 2, 1)])
def test_repeat_applies_to_the_stream_and_not_to_each_file(train, times, passes, epoch):
    seen, reached = train(of_hugging_face(range(16)).repeat(times).map(dict), 3 * 48)
    assert [sorted(seen[at : at + 192]) for at in range(0, len(seen), 192)] == [ids(range(16))] * passes
    assert reached == epoch


def test_a_mixture_of_endless_streams_reads_all_files(train):
    parts = [of_hugging_face(range(first, first + 16)).repeat(None) for first in (0, 16)]
    assert sorted(train(pytest.importorskip("datasets").interleave_datasets(parts), 96)[0]) == ids(range(32))


def test_fewer_than_four_files_for_each_reader_are_too_few(syncer, cleanup, caplog):
    run = syncer()
    for readers in range(1, 6):
        Incarnation(cleanup, run, f"l{readers}", ShareLoader(own(range(16)), "lease", 4)).train(1)
        assert ("[few-files]" in caplog.text) == (readers == 5)
