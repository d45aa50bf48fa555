"""Checkpoints outlast a crash or a full disk at any moment, and damage is noticed."""

import contextlib
import errno
import itertools
import json
import os
import shutil
import threading
import zlib
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from unittest.mock import Mock

import pytest
from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st

from diloco._checkpoint import store as storing
from diloco._checkpoint.copies import prune, ranked_copies
from diloco._checkpoint.manifest import WEIGHTS
from diloco._checkpoint.sources import weights_in
from diloco._checkpoint.store import Store, Writer


def ranks(store, incarnation="one"):
    return [Writer(Store(store), "a", incarnation, rank, 2) for rank in range(2)]


def put(writers, sequence, **metadata):
    metadata = {"timeline": "a", "versions": [[1, sequence]]} | metadata
    for rank, writer in enumerate(writers):
        writer.commit(sequence, {WEIGHTS: [b"%d" % sequence, b" " * rank]}, metadata)
        prune(writer.store)


def contents(store):
    intact = (copy for copy in ranked_copies(Store(store)) if not copy.fault())
    return [[int(one.file.read_bytes()) for one in copy.objects(WEIGHTS)] for copy in intact]


@pytest.mark.parametrize("fault", [KeyboardInterrupt(), OSError(errno.ENOSPC, "full")], ids=["crash", "full disk"])
def test_a_fault_at_any_call_leaves_one_whole_copy_and_the_next_incarnation_cleans_up(fault, tmp_path, monkeypatch):
    def failing(function):
        def call(*arguments, **options):
            if next(calls) == at:
                raise fault
            return function(*arguments, **options)

        return call

    found = []
    for at in range(40):
        put(writers := ranks(store := tmp_path / str(at)), 1)
        put(writers, 2)
        calls = itertools.count()
        with monkeypatch.context() as patch, contextlib.suppress(type(fault)):
            for name in ("mkdir", "fsync", "replace", "unlink", "rmdir"):
                patch.setattr(os, name, failing(getattr(os, name)))
            put(writers, 3)
        found.append(contents(store)[0])
        put(ranks(store, "two"), 4)
        assert contents(store) == [[4, 4], found[-1]] and len(list(store.iterdir())) == 2
    assert next(calls) < at and set(map(tuple, found)) == {(2, 2), (3, 3)}


def test_a_rank_that_never_writes_costs_neither_the_whole_copy_nor_ever_more_room(tmp_path):
    put(writers := ranks(tmp_path), 1)
    for count in range(2, 10):
        put(writers[:1], count)
    assert contents(tmp_path) == [[1, 1]] and len(list(tmp_path.iterdir())) == 3


def test_a_changed_byte_in_any_file_gives_the_copy_before(tmp_path):
    writers = ranks(tmp_path)
    for count in (1, 2):
        put(writers, count, tokens=1234)
    for file in list(Store(tmp_path).checkpoints()[0].path.iterdir()):
        intact = file.read_bytes()
        file.write_bytes(intact.replace(b"2", b"3", 1))
        assert contents(tmp_path) == [[1, 1]]
        file.write_bytes(intact)
    assert contents(tmp_path) == [[2, 2], [1, 1]]


def test_less_trained_weights_replace_a_copy_only_after_a_take_over(tmp_path):
    writers = ranks(tmp_path)
    put(writers, 1, timeline="a", versions=[[1, 9]])
    put(writers, 2, timeline="a", versions=[[2, 5]])
    assert contents(tmp_path) == [[1, 1], [2, 2]]
    put(writers, 3, timeline="a.b", versions=[[2, 5]])
    assert contents(tmp_path) == [[3, 3], [1, 1]]


def test_equal_objects_are_stored_once_unless_the_first_is_damaged(tmp_path):
    def files(sequence):
        for writer in writers:
            writer.commit(sequence, {"one": [b"same"], "other": [b"sa", b"me"]}, {})
        assert not Store(tmp_path).checkpoints()[0].fault()
        return {file.stat().st_ino: file for file in tmp_path.glob("*/*.safetensors")}

    writers = ranks(tmp_path)
    first, stored = files(1), files(2)
    assert len(first) == len(stored) == 1
    stored.popitem()[1].write_bytes(b"sane")
    assert len(files(3)) == 2


def test_an_object_that_the_store_has_is_not_written_again(tmp_path, monkeypatch):
    (writer := Writer(Store(tmp_path), "a", "one")).commit(1, {"one": [b"same"]}, {})
    monkeypatch.setattr(storing, "replacing", Mock(side_effect=OSError(errno.ENOSPC, "full")))
    writer.commit(2, {"one": [b"same"]}, {})
    with pytest.raises(OSError, match="full"):
        writer.commit(3, {"one": [b"other"]}, {})
    assert [one.fault() for one in Store(tmp_path).checkpoints()] == ["", ""]


def test_a_writer_in_a_long_fsync_is_waited_for_and_a_dead_one_is_not(tmp_path, monkeypatch):
    (tmp_path / "dead@one@1").mkdir()
    (tmp_path / "dead@one@1/writing-0").touch()
    syncs, is_awaited = threading.Event(), threading.Event()
    monkeypatch.setattr(storing, "QUIET_S", 0.0)
    monkeypatch.setattr(storing, "_STUCK_S", float("inf"))
    monkeypatch.setattr(storing.time, "sleep", lambda _: is_awaited.set())
    monkeypatch.setattr(os, "fsync", lambda _: syncs.set() or is_awaited.wait())
    with ThreadPoolExecutor() as beside:
        beside.submit(Writer(Store(tmp_path), "a", "one").commit, 1, {"one": [b"slow"]}, {})
        syncs.wait()
        Store(tmp_path).await_writers()
        found = Store(tmp_path).checkpoints()
        is_awaited.set()
    assert len(found) == 1


def test_a_checkpoint_that_cannot_be_read_is_named_and_not_removed(tmp_path):
    put(ranks(tmp_path), 1)
    intact, faults = (file := tmp_path / "a@one@1/manifest-1.json").read_bytes(), []
    file.write_bytes(intact[:-9])
    put(ranks(tmp_path, "two"), 2)
    assert len(Store(tmp_path).checkpoints(faults.append)) == 1 and str(file) in faults[0]
    file.write_bytes(intact)
    assert contents(tmp_path) == [[2, 2], [1, 1]]


def test_a_disk_without_hard_links_gets_copies(tmp_path, monkeypatch):
    monkeypatch.setattr(os, "link", Mock(side_effect=PermissionError))
    for sequence in (1, 2):
        Writer(Store(tmp_path), "a", "one").commit(sequence, {"one": [b"same"]}, {})
    assert [one.fault() for one in Store(tmp_path).checkpoints()] == ["", ""]


SCALARS = st.none() | st.integers() | st.floats() | st.text() | st.sampled_from([1, 2, "../other", "0" * 64])
JSON = st.recursive(SCALARS, lambda inner: st.lists(inner) | st.dictionaries(st.text(), inner), max_leaves=4)
VALID = {
    "manifest-0.json": {"format": 2, "objects": {"a": "0" * 64}, "metadata": {}, "ranks": 1, "generation": 1},
    "part-0.json": {"format": 1, "parts": 1, "time": 1.5, "sha256": "0" * 64},
}


@pytest.mark.parametrize("name", VALID)
@settings(max_examples=500, deadline=None, database=None, suppress_health_check=list(HealthCheck))
@given(st.data())
def test_any_manifest_is_read_or_refused_and_names_no_file_elsewhere(tmp_path, name, data):
    """The fields are changed under a right checksum, and then the bytes."""
    fields = VALID[name] | data.draw(st.dictionaries(st.sampled_from(list(VALID[name])), JSON, max_size=2))
    text = json.dumps(fields | {"crc": zlib.crc32(json.dumps(fields).encode())}).encode()
    at, noise = data.draw(st.integers(0, len(text))), data.draw(st.just(b"") | st.binary() | st.just(b"[" * 9999))
    (folder := tmp_path / "a@one@1").mkdir(exist_ok=True)
    (folder / name).write_bytes(text[:at] + noise + text[at + len(noise) :])
    found = Store(tmp_path).checkpoints()
    assert found or noise or repr(fields) != repr(VALID[name])
    for (manifest,) in (checkpoint.manifests for checkpoint in found):
        assert isinstance(manifest.generation, int) and isinstance(manifest.metadata, dict)
        assert all(one.file.parent == folder and one.fault() for one in manifest.objects.values())


def test_weights_that_lack_a_fragment_are_not_copied(tmp_path):
    folder = shutil.copytree(Path(__file__).parents[2] / "released/521c019/snapshot", tmp_path / "rescued")
    assert {file.name for file in folder.glob("fragment-*")} < weights_in(folder).manifest.keys()
    next(folder.glob("fragment-0001-*")).unlink()
    with pytest.raises(ValueError, match="expected a file fragment-0001-"):
        weights_in(folder)
