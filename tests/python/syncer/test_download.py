"""`diloco export` from a running syncer: its file, `--reuse`, and downloads beside the rounds."""

import json
import math
import random
import re
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack

import pytest
import torch
from launch import run_python
from launched import until
from safetensors.torch import load_file, save_file
from torch import nn

import diloco
from diloco._base.light import light
from diloco._checkpoint.copies import export_copy, ranked_copies
from diloco._checkpoint.export.download import PIECE_ELEMENTS as PIECE
from diloco._checkpoint.export.held import Held
from diloco._checkpoint.export.model_file import ExportedTensor, ModelFile
from diloco._checkpoint.run_directory import RunDirectory
from diloco._launcher.shell.notices import Notices
from diloco._launcher.state import fetch, site_copy
from diloco.cli.export import run_export

FLOATS = (torch.float64, torch.float32, torch.bfloat16, torch.float16)


def of_every_form():
    torch.manual_seed(0)
    model = nn.Module()
    model.embed = nn.Parameter(torch.randn(2**14 + 1, 64))  # It is split among the shards.
    model.tied, model.empty = model.embed, nn.Parameter(torch.zeros(0, 3))
    for index, dtype in enumerate(FLOATS):
        sizes = 10.0 ** torch.linspace(-9, 3, 5000)
        model.register_parameter(f"weight{index}", nn.Parameter((sizes * torch.randn(5000)).to(dtype)))
        model.register_buffer(f"least{index}", torch.tensor([math.inf, -math.inf, 0.0, 0.3], dtype=dtype))
    model.count, model.flags = nn.Buffer(torch.tensor(-(2**60) - 1)), nn.Buffer(torch.tensor([True, False]))
    model.turns = nn.Buffer(torch.randn(3, dtype=torch.complex64))
    model.causal = nn.Buffer(torch.ones(64, 64).tril())
    return model


@pytest.fixture(scope="module")
def served(tmp_path_factory):
    """Two shards whose weights need rounding in 16 bits, and the export of their state directory."""
    folder, model = tmp_path_factory.mktemp("served"), of_every_form()
    settings = {"num_fragments": 4, "outer_lr": 0.625, "downlink_dtype": "f32", "durability": "merge"}
    with ExitStack() as stack:
        shards = [stack.enter_context(diloco.Syncer(shard=f"{i}/2", state_dir=folder, **settings)) for i in range(2)]
        address = ",".join(shard.endpoint for shard in shards)
        learner = diloco.Learner(model, address)
        for weight in model.parameters():
            weight.data *= 1.3
        learner.step()
        learner.close(finish=True)
        assert run_export(str(folder), folder / "stored") == 0
        yield address, (folder / "stored").read_bytes()


def reusing(address, file, capsys):
    """The bytes that were reused and downloaded, and what was said about it."""
    assert run_export(address, file, reuse=file) == 0
    printed = capsys.readouterr()
    reused, fetched = re.search(r"reused (\d+) bytes of .*, and downloaded (\d+)", printed.out).groups()
    return int(reused), int(fetched), printed.err


def test_a_download_needs_no_torch_and_equals_the_export_of_the_state(served, tmp_path):
    address, expected = served
    done = run_python("-X", "importtime", "-m", "diloco", "export", address, tmp_path / "model", cold=True)
    assert done.returncode == 0, done.stderr[-2000:]
    assert {"torch", "diloco._C_light"} & set(re.findall(r"\| +([\w.]+)\n", done.stderr)) == {"diloco._C_light"}
    assert (tmp_path / "model").read_bytes() == expected
    assert load_file(tmp_path / "model").keys() == of_every_form().state_dict().keys() - {"tied"}


def test_only_what_differs_from_the_reused_file_is_downloaded(served, tmp_path, capsys):
    (address, expected), file = served, tmp_path / "model"
    reused, everything, said = reusing(address, file, capsys)
    assert reused == 0 and "everything is downloaded" in said
    flipped = bytearray(expected)
    flipped[100_000] ^= 1
    for content, missing in ((expected, 0), (flipped, 4 * PIECE), (expected[:-1], 2), (b"\xff" * 99, everything)):
        file.write_bytes(content)
        assert reusing(address, file, capsys)[:2] == (everything - missing, missing)
        assert file.read_bytes() == expected
    assert list(tmp_path.iterdir()) == [file]


def test_a_site_downloads_what_its_copy_lacks_and_both_give_the_same_model(served, tmp_path, capsys):
    def fetched():
        assert fetch.main(str(tmp_path), address, "") == 0 and (tmp_path / "model.safetensors").read_bytes() == expected
        return [int(number) for number in re.findall(r"\d+", capsys.readouterr().out)]

    address, expected = served
    reused, whole = fetched()
    assert reused == 0 and fetched() == [whole, 0]
    copy = ranked_copies(site_copy.store_of(RunDirectory(tmp_path)))[0]
    export_copy(copy, tmp_path / "kept")
    assert (tmp_path / "kept").read_bytes() == expected
    fragment = max(copy.path.glob("fragment-*"), key=lambda one: one.stat().st_size)
    with fragment.open("r+b") as file:
        file.seek(fragment.stat().st_size // 3)
        file.write(b"damage")
    assert 0 < fetched()[1] <= 4 * PIECE


def test_a_model_whose_copy_cannot_be_written_is_announced_and_outranks_the_older_copy(served, tmp_path):
    (site := RunDirectory(tmp_path / "site")).path.mkdir()
    assert fetch.main(str(site.path), served[0], "") == 0
    (copy,) = ranked_copies(site_copy.store_of(site))
    (site.path / "model.safetensors").touch()  # as `cp -r` may
    assert not site_copy.has_newer_model(site, copy)

    (draft := site.of_timeline("").path / "fetched.partial").symlink_to("/dev/full")
    done = run_python("-m", fetch.__name__, site.path, served[0], "")
    (said,) = Notices().warnings("fetch", done.stderr.splitlines(), 0.0)
    assert done.returncode == 0 and "[weights-not-kept]" in said and not draft.exists()
    assert ranked_copies(site_copy.store_of(site)) == [copy] and site_copy.has_newer_model(site, copy)


def test_a_forged_head_of_the_reused_file_gives_whole_pieces_or_none(tmp_path):
    model, draw, sizes = ModelFile([ExportedTensor("w", [4], "float32", [], False)], {}), random.Random(0), set()
    odd = [None, -1, 2**70, 1.5, "F32", [], {}, [4], [-9, 7], [2**70, 0], ["0", 16], [8, 24]]
    for _ in range(500):
        entry = {"dtype": "F32", "shape": [4], "data_offsets": [0, 16]}
        entry[draw.choice(list(entry))] = draw.choice(odd)
        head = draw.choice([*map(json.dumps, ({"w": entry}, {"w": draw.choice(odd)}, odd)), "[" * 5000]).encode()
        content = bytearray(len(head).to_bytes(8, "little") + head + bytes(16))
        content[draw.randrange(len(content))] ^= draw.choice([0, draw.randrange(256)])
        (tmp_path / "held").write_bytes(content)
        sizes.add(len(Held(tmp_path / "held", model, lambda _: None).read("w", 0, 16)))
    assert sizes == {0, 16}


@pytest.mark.parametrize("finish", [True, False])
def test_the_final_weights_of_pretrain_are_the_anchors_however_the_learners_leave(finish, tmp_path, capsys):
    model, file = nn.Sequential(nn.Linear(33, 31), nn.Linear(31, 35)), tmp_path / "model"
    with diloco.Syncer(preset="auto", sync_every=4, num_fragments=2, state_dir=tmp_path / "state") as syncer:
        learner = diloco.Learner(model, syncer.endpoint)

        def step():
            for weight in model.parameters():
                weight.data += 1e-3 * torch.randn_like(weight)
            learner.step()
            return syncer.status()

        def holds_all():
            status = step()
            held = [list(version) for version in learner.stats()["versions"]]
            return not status["rounds"] and held == [fragment["version"] for fragment in status["fragments"]]

        until(lambda: step()["rounds_merged"] >= 4)
        if not finish:
            diloco.ctl(syncer.endpoint, "pause")
            until(holds_all)
        learner.close(finish=finish)
        save_file(learner.anchor_state_dict(), file)
        light.give_order(syncer.endpoint, "finalise", {}, "", 0.0, "end", 30.0, ("", ""))
        assert reusing(syncer.endpoint, file, capsys)[1] == 0
    assert run_export(str(tmp_path / "state"), tmp_path / "stored") == 0
    assert (tmp_path / "stored").read_bytes() == file.read_bytes()


def test_two_downloads_that_rounds_overtake_get_one_version_each(syncer, tap, tmp_path):
    """All elements move alike, so a mixture of versions would have two values."""
    weight, running = torch.zeros(64 * PIECE, requires_grad=True), syncer(sync_every=2, overlap_steps=1)
    files = [tmp_path / "first", tmp_path / "second"]
    with diloco.Learner({"w": weight}, running.endpoint) as learner, ThreadPoolExecutor() as beside:

        def step():
            weight.data += 1
            learner.step()
            return learner.stats()["versions"][0][1]

        stalled = []
        for file in files:
            relay = tap(running)
            hold = relay.hold("down", "fetch_reply", 8 * PIECE)
            call = beside.submit(run_export, relay.endpoint, file, 60.0)
            stalled.append((hold.wait(), call))
            later = step() + 2
            until(lambda later=later: step() >= later)
        for connection, call in stalled:
            connection.release()
            assert call.result() == 0
    first, second = (load_file(file)["w"] for file in files)
    assert first.min() == first.max() < second.min() == second.max()


def test_a_download_that_is_cut_leaves_the_old_file_and_no_draft(syncer, tap, tmp_path, capsys):
    running, file = syncer(), tmp_path / "model"
    diloco.Learner(nn.Linear(PIECE, 8), running.endpoint).close()
    file.write_text("old")
    relay = tap(running)
    hold = relay.hold("down", "fetch_reply", 8 * PIECE)
    with ThreadPoolExecutor() as beside:
        call = beside.submit(run_export, relay.endpoint, file, 60.0)
        hold.wait()
        relay.cut_all()
    assert call.result() == 1 and "no syncer answers" in capsys.readouterr().err
    assert {one.name: one.read_text() for one in tmp_path.iterdir()} == {"model": "old"}
