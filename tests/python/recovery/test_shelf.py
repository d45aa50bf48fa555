"""The copies on a site's disk outlast a crash or a full disk at any moment, and damage is noticed."""

import contextlib
import errno
import itertools
import os

import pytest

from diloco._shelf import PartWriter, whole_copies


def ranks(shelf, life="one", keep=1):
    return [PartWriter(shelf, "a", life, part=part, parts=2, keep=keep) for part in range(2)]


def put(writers, count, **note):
    for writer in writers:
        writer.put(count, [b"%d" % count], note)


def contents(shelf):
    return [[int(file.read_bytes()) for file in copy.files] for copy in whole_copies(shelf) if not copy.fault()]


@pytest.mark.parametrize("fault", [KeyboardInterrupt(), OSError(errno.ENOSPC, "full")], ids=["crash", "full disk"])
def test_a_fault_at_any_call_leaves_one_whole_copy_and_the_next_life_cleans_up(fault, tmp_path, monkeypatch):
    def failing(function):
        def call(*arguments, **options):
            if next(calls) == at:
                raise fault
            return function(*arguments, **options)

        return call

    found = []
    for at in range(40):
        put(writers := ranks(shelf := tmp_path / str(at)), 1)
        calls = itertools.count()
        with monkeypatch.context() as patch, contextlib.suppress(type(fault)):
            for name in ("mkdir", "fsync", "replace", "unlink", "rmdir"):
                patch.setattr(os, name, failing(getattr(os, name)))
            put(writers, 2)
        found.append(contents(shelf)[0])
        put(ranks(shelf, "two"), 3)
        assert contents(shelf) == [[3, 3]] and len(list(shelf.iterdir())) == 1
    assert next(calls) < at and set(map(tuple, found)) == {(1, 1), (2, 2)}


def test_a_rank_that_never_writes_costs_neither_the_whole_copy_nor_ever_more_room(tmp_path):
    put(writers := ranks(tmp_path), 1)
    for count in range(2, 10):
        put(writers[:1], count)
    assert contents(tmp_path) == [[1, 1]] and len(list(tmp_path.iterdir())) == 3


def test_a_changed_byte_in_any_file_gives_the_copy_before(tmp_path):
    writers = ranks(tmp_path, keep=2)
    for count in (1, 2):
        put(writers, count, tokens=1234)
    for file in list(whole_copies(tmp_path)[0].folder.iterdir()):
        intact = file.read_bytes()
        file.write_bytes(intact.replace(b"2", b"3", 1))
        assert contents(tmp_path) == [[1, 1]]
        file.write_bytes(intact)
    assert contents(tmp_path) == [[2, 2], [1, 1]]


def test_less_trained_weights_replace_a_copy_only_after_a_take_over(tmp_path):
    writers = ranks(tmp_path)
    put(writers, 1, timeline="a", versions=[[1, 9]])
    put(writers, 2, timeline="a", versions=[[2, 5]])
    assert contents(tmp_path) == [[1, 1]]
    put(writers, 3, timeline="a.b", versions=[[2, 5]])
    assert contents(tmp_path) == [[3, 3]]
