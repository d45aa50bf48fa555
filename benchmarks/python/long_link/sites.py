"""The rows that need two whole launches: what the far site's start, snapshots and final model cost."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path
from typing import NamedTuple

from way import PATIENCE_S, Options, Way, row

from diloco._lab.bench.rows import Row
from diloco._lab.testing import Host, Process, wait_until

STEPS, SNAPSHOT_EVERY_STEPS = 400, 100  # The first is the budget of both sites together.
BYTES_PER_STEP = 4.25 / 8 / 16  # for each parameter: int4 with its scales and framing, every 16 steps


class Launched(NamedTuple):
    far_steps: int
    steps_behind: int
    sent_bytes: int
    model_s: float  # from the first site's model file to the far site's


def launches(options: Options) -> Iterator[Row]:
    usual, bare = _launch(options, usual=True), _launch(options, usual=False)
    link = options.model_s, "the link's time in f32"
    yield row("final_model", "The final model reaches the far site", [usual.model_s], "s", link, "<=", 1.5)
    rounds = usual.far_steps * options.millions * BYTES_PER_STEP, "its rounds"
    yield row("sent", "All that it sends, with snapshots", [1e-6 * usual.sent_bytes], "MB", rounds, "<=", 1.3)
    start = max(bare.steps_behind, 1), "without recover() and snapshots"
    yield row("start", "Steps that its start costs", [usual.steps_behind], "", start, "<=", 1.6)


def _launch(options: Options, *, usual: bool) -> Launched:
    with Way(options) as way:

        def launch(host: Host, *flags: object) -> Process:
            script = Path(__file__).resolve().with_name("site_script.py")
            words = script, options.millions, options.step_s, f"{host.name}.steps", "recover" if usual else ""
            common = "launch", "--learners", 1, "--gpus", 0, "--out", host.name
            return way.python(host, "-m", "diloco", *common, *flags, *words)

        snapshots = ("--snapshot-every-s", SNAPSHOT_EVERY_STEPS * options.step_s) if usual else ()
        run = "--listen", f"{way.address}:29400", "--preset", "auto", "--max-tokens", STEPS
        first = launch(way.near, *run, *snapshots)
        wait_until((way.folder / "near/address").exists, "the syncer's address", [first], PATIENCE_S)
        way.python(way.near, "-m", "diloco", "invite", "near", "far").wait_success(PATIENCE_S)
        launch(way.far, "--join", "far.invite").wait_success(PATIENCE_S)
        first.wait_success(PATIENCE_S)
        near, far = (int((way.folder / f"{name}.steps").read_text()) for name in ("near", "far"))
        written = [(way.folder / name / "model.safetensors").stat().st_mtime for name in ("near", "far")]
        return Launched(far, near - far, way.far_bytes("tx"), written[1] - written[0])
