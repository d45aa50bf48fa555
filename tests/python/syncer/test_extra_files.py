"""The files that learners add to the weights, on their way through a syncer."""

import os
import shutil
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path

import pytest
import torch
from described import LAUNCHED, describe_launch
from launch import run_python
from launched import until

import diloco
from diloco._checkpoint.client import Request
from diloco._checkpoint.export.extra_files import download_constants, download_template, extra_files_of
from diloco._checkpoint.export.template import read_template
from diloco._checkpoint.export.uploader import Uploader, upload
from diloco._checkpoint.sources import AtSyncer, connect_for_files
from diloco._launcher.options import LaunchOptions
from diloco._launcher.state.model_folder import expect_extra_files

NO_KEYS, FROZEN = ("", ""), "form-0123456789abcdef.safetensors"


@pytest.fixture
def stored(tmp_path):
    (tmp_path / "state/learners/received").mkdir(parents=True)
    return tmp_path / "state/learners/received"


@pytest.fixture
def run(syncer, stored):
    return syncer(options=["--state-dir", str(stored.parents[1])])


@pytest.fixture
def connect(run):
    with diloco.Learner(torch.nn.Linear(2, 2), run.endpoint, join_timeout_s=100) as learner:
        yield partial(connect_for_files, run.endpoint, NO_KEYS, int(learner.incarnation, 16))


@pytest.fixture
def frozen(tmp_path):
    (tmp_path / FROZEN).write_bytes(os.urandom(15_345_678))
    return tmp_path / FROZEN


def test_an_upload_removes_drafts_that_were_given_up(connect, stored, frozen):
    old, recent = stored / "part-form.zip.1.2", stored / "part-form.zip.3.4"
    old.touch(), recent.touch(), os.utime(old, (0, 0))
    upload(connect(), frozen)
    assert list(stored.glob("part-*")) == [recent]


def test_an_interrupted_upload_is_invisible_and_four_learners_send_the_rest_about_once(
    connect, stored, frozen, monkeypatch
):
    def interrupt():
        if any(draft.stat().st_size > 8e6 for draft in stored.glob("part-*")):
            raise ConnectionError

    with pytest.raises(ConnectionError):
        upload(connect(interrupt), frozen)
    assert connect().read("files") == b""
    offsets, pread = [], os.pread
    monkeypatch.setattr(os, "pread", lambda *given: offsets.append(given[2]) or pread(*given))
    with ThreadPoolExecutor(4) as pool:
        list(pool.map(lambda _: upload(connect(), frozen), range(4)))
    assert (stored / FROZEN).read_bytes() == frozen.read_bytes() and not any(stored.glob("part-*"))
    assert min(offsets) > 8e6 and len(offsets) < 3 * len(set(offsets))
    offsets.clear()
    upload(connect(), frozen)
    assert not offsets


def test_ranges_come_in_their_order_and_a_failure_gives_up_only_the_open_ones(connect, stored):
    (stored / FROZEN).write_bytes(content := os.urandom(20 << 20))
    client, ranges = connect(), [(0, 1 << 30), (7, 600_000), (len(content) - 1, 9), (len(content) + 1, 9)]
    for name in ("form.zip", FROZEN):
        client.ask(Request(f"files/{name}"))
    with pytest.raises(ValueError, match="cannot be opened"):
        next(client.pieces())
    for offset, size in ranges:
        client.ask(Request(f"files/{FROZEN}", offset, size))
    for offset, size in ranges:
        assert b"".join(piece.data for piece in client.pieces()) == content[offset : offset + size]


def test_a_download_follows_changes_and_removals(run, connect, tmp_path):
    own, copy = tmp_path / "constants-0.safetensors", tmp_path / "copy/constants-0.safetensors"
    for text in ("first", "other"):
        earlier = AtSyncer(run.endpoint, NO_KEYS)
        own.write_text(text)
        upload(connect(), own)
        assert not download_constants(run.endpoint, NO_KEYS, copy.parent) and copy.read_text() == text
    with pytest.raises(ConnectionError, match="replaced"):
        earlier.copy(own.name, tmp_path / "mixed")
    connect().remove(f"files/{own.name}")
    download_constants(run.endpoint, NO_KEYS, copy.parent)
    assert not copy.exists()


def test_a_downloaded_form_replaces_the_frozen_weights_of_an_earlier_one(run, stored, frozen, tmp_path):
    download_template(run.endpoint, NO_KEYS, tmp_path)
    assert list(tmp_path.glob("form*")) == [frozen]
    shutil.copytree(Path(__file__).parents[2] / "released/form-1/state/learners", stored, dirs_exist_ok=True)
    download_template(run.endpoint, NO_KEYS, tmp_path)
    assert {file.name for file in tmp_path.glob("form*")} == {"form.zip", read_template(stored / "form.zip").untrained}


@pytest.mark.parametrize(
    "name", ["../manifest.json", "own.safetensors", "form-", "form-/../own.safetensors", "form.zip"]
)
def test_no_other_file_is_served(connect, stored, name):
    (stored / "own.safetensors").write_text("private")
    (stored / "form-").mkdir()
    (stored / "form.zip").symlink_to("own.safetensors")
    assert connect().read("files") == b""
    with pytest.raises(ValueError, match="at the syncer"):
        connect().read(f"files/{name}")


def test_the_first_step_of_a_sites_own_learner_undoes_what_others_have_sent(
    run, connect, stored, frozen, tmp_path, monkeypatch
):
    stored.rmdir()
    own = {FROZEN: b"own", "constants-0.safetensors": b"own too"}
    for name, content in own.items():
        stored.with_name(name).write_bytes(content)
    expect_extra_files(LaunchOptions([], str(tmp_path), 1, 1, 1, None, None, 60, listen="127.0.0.1:0"), in_pod=False)

    def in_use():
        found = {file.name: file.read_bytes() for file in extra_files_of(tmp_path)}
        assert {name: connect().read(f"files/{name}") for name in AtSyncer(run.endpoint, NO_KEYS).manifest} == found
        return found

    assert in_use() == own
    describe_launch(monkeypatch, run_dir=str(tmp_path))
    upload(connect(), frozen)
    connect().remove("files/constants-0.safetensors")
    with diloco.Learner(torch.nn.Linear(2, 2), run.endpoint, join_timeout_s=100) as learner:
        assert in_use() == {FROZEN: frozen.read_bytes()}
        learner.step()
    upload(connect(), frozen)
    connect().remove(f"files/{FROZEN}")
    assert in_use()[FROZEN] == b"own" and not any(stored.parent.glob("received*"))


def test_a_form_stays_behind_if_its_frozen_weights_have_no_room(connect, stored, frozen, caplog):
    os.truncate(frozen, os.statvfs(stored).f_bavail * os.statvfs(stored).f_frsize)
    frozen.with_name("form.zip").write_text("form")
    (uploader := Uploader("a", connect)).send(frozen, frozen.with_name("form.zip"))
    uploader.close(100)
    frozen.unlink()
    assert "free on the syncer's disk" in caplog.text and connect().read("files") == b""


def test_on_a_slow_link_a_learner_leaves_with_a_warning_and_the_next_goes_on(run, connect, stored, frozen, caplog):
    diloco.ctl(run.endpoint, "set", bandwidth_cap_bytes_per_s=1_000_000)
    (uploader := Uploader("a", connect)).send(frozen)
    until(lambda: any(draft.stat().st_size for draft in stored.glob("part-*")))
    uploader.close(0.1)
    assert "[no-model-folder]" in caplog.text and not (stored / FROZEN).exists()
    diloco.ctl(run.endpoint, "set", bandwidth_cap_bytes_per_s=0)
    (uploader := Uploader("a", connect)).send(frozen)
    uploader.close(100)
    assert (stored / FROZEN).read_bytes() == frozen.read_bytes()


NEVER_CLOSES = """
import pathlib, sys, torch, diloco
learner = diloco.Learner(torch.nn.Linear(2, 2), sys.argv[1], join_timeout_s=100)
learner._runtime.context.uploader.send(pathlib.Path(sys.argv[2]))
"""


def test_a_launched_script_that_just_ends_still_sends_them(run, stored, frozen):
    done = run_python("-c", NEVER_CLOSES, run.endpoint, frozen, env=LAUNCHED, cold=True)
    assert done.returncode == 0 and (stored / FROZEN).read_bytes() == frozen.read_bytes(), done.stderr
