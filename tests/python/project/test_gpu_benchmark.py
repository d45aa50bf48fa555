"""Rehearses `python -m benchmarks.gpu`, and checks what it makes of its results."""

import json
import math
import os
import socket
import subprocess
import sys
import time
from contextlib import closing
from dataclasses import replace
from pathlib import Path

import pytest
import torch

ROOT = Path(__file__).resolve().parents[3]
sys.path.append(str(ROOT))

from benchmarks.gpu import __main__ as command  # noqa: E402
from benchmarks.gpu import kernels, quality, tables  # noqa: E402
from benchmarks.gpu.bench import Bench  # noqa: E402
from benchmarks.gpu.link import Link  # noqa: E402
from benchmarks.gpu.sizes import REAL, TINY  # noqa: E402
from benchmarks.pages import RESULTS, filled  # noqa: E402


def rehearse(out, *parts):
    words = [sys.executable, "-m", "benchmarks.gpu", "--rehearse", "--out", out, *parts]
    done = subprocess.run(words, cwd=ROOT, env=os.environ | {"OMP_NUM_THREADS": "1"}, capture_output=True, text=True)
    assert done.returncode == 0, done.stdout + done.stderr
    return json.loads((out / "results.json").read_text())


@pytest.mark.timeout(1800)
def test_every_part_is_rehearsed(tmp_path):
    pytest.importorskip("transformers")
    results = rehearse(tmp_path)
    assert tables.NEVER not in str(tables.tables_of(results))
    assert max(run["loss"] for run in results.values() if "loss" in run) < math.log(TINY.llama.vocabulary)
    assert results["adamw/unlimited"]["members"] > 1
    for kind in ("ddp", "fsdp2", "split_replicas"):
        run = results[f"islands/{kind}/faults"]
        assert [island["adam_steps_after"] > 0 for island in run["after_error"] + run["after_stop"]] == [True] * 4
    assert not list(tmp_path.rglob("*.safetensors"))


def test_the_parts_without_a_launch_store_their_results_and_are_then_skipped(tmp_path):
    results = rehearse(tmp_path, "kernels", "merge-time")
    assert len(results["kernels"]["operators"]) == 8 and results["merge/gpu"]["seconds"] > 0
    assert command.main(["--rehearse", "--out", str(tmp_path), "kernels", "merge-time"]) == 0
    assert json.loads((tmp_path / "results.json").read_text()) == results
    with pytest.raises(SystemExit, match="has tiny ones"):
        Bench(tmp_path, REAL)


def test_a_part_that_runs_out_of_time_keeps_its_finished_runs_and_the_next_part_runs(tmp_path, monkeypatch):
    def slow(bench):
        bench.once("first", lambda: {"value": 1})
        bench.once("second", lambda: time.sleep(60))

    monkeypatch.setattr(command, "PARTS", {"slow": slow, "next": lambda bench: bench.once("third", dict)})
    monkeypatch.setattr(command, "TINY", replace(TINY, part_limit_s=1))
    assert command.main(["--rehearse", "--out", str(tmp_path)]) == 1
    assert list(Bench(tmp_path, TINY).results) == ["sizes", "first", "third"]


@pytest.mark.parametrize("best", [0.25, 1, 8])
def test_the_search_tries_both_neighbours_of_the_best_rate(best):
    tried = set()
    assert quality.search(lambda lr: tried.add(lr) or abs(math.log(lr / best)), 1, doublings=4) == best
    assert {best / 2, best * 2} <= tried


def test_a_speed_up_is_interpolated_and_never_extrapolated():
    alone = [{"steps": 100, "loss": 3.0}, {"steps": 400, "loss": 2.0}]
    assert tables.equal_steps(2.5, alone) == ("", pytest.approx(200))
    assert tables.equal_steps(1.0, alone) == ("≥ ", pytest.approx(400))
    assert tables.equal_steps(4.0, alone) == ("≤ ", pytest.approx(100))


def test_the_connections_of_a_link_share_its_bandwidth():
    with socket.create_server(("127.0.0.1", 0)) as server, closing(Link(server.getsockname()[1], 2e5)) as link:
        began = time.monotonic()
        for _ in range(2):
            with socket.create_connection(("127.0.0.1", int(link.address.split(":")[1]))) as client:
                client.sendall(bytes(50_000))
        for _ in range(2):
            with server.accept()[0] as accepted, accepted.makefile("rb") as stream:
                assert stream.read() == bytes(50_000)
        assert time.monotonic() - began > 0.48


def test_an_operator_is_not_timed_against_another_computation():
    fragment = kernels.Fragment(TINY.kernel_elements, "int4")
    with pytest.raises(RuntimeError, match="different results"):
        kernels.compare(fragment, kernels.Fragment.encode, kernels.Fragment.eager_difference)


def test_the_page_shows_the_stored_results():
    page, results = (RESULTS / "gpu.md").read_text(), json.loads((RESULTS / "gpu.json").read_text())
    assert results["sizes"]["name"] == REAL.name and filled(page, tables.tables_of(results)) == page


@pytest.mark.skipif(torch.cuda.is_available(), reason="there is a CUDA device")
def test_the_lack_of_a_gpu_is_one_sentence(capsys):
    with pytest.raises(SystemExit):
        command.main([])
    assert "finds no CUDA device; --rehearse" in capsys.readouterr().err.splitlines()[-1]
