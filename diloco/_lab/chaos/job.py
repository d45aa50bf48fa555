"""What is trained: the demo's model and text, at a size that leaves two cores time for the faults."""

from __future__ import annotations

from diloco._lab.workload.model import ByteModel

LEARNERS = tuple(f"learner-{number}" for number in range(4))
FRAGMENTS = 4
CONTEXT = 8
BATCH = 32
LEARNING_RATE = 5e-3
STEP_S = 0.02  # a learner idles for the rest of a step, as a host does that waits for its accelerator
# Earlier the loss falls too steeply for two runs to be compared. A slow machine trains longer, not less.
LEAST_TOKENS = 1000 * len(LEARNERS) * BATCH * CONTEXT
HEARTBEAT_TIMEOUT_S = 1.5
SPOILT = 1000.0  # a flipped weight; sound contributions have a norm of about 1

PRESETS = ("auto", "finetune")  # the others make learners wait, or drop their work

_WITHOUT_PRESET = {
    "preset": "none",
    "sync-every": "24",
    "overlap-steps": "2",
    "merge": "rda",
    "outer-optimizer": "sgd",
    "outer-lr": "1",
    "adopt": "rebase",
    "min-quorum": "1",
    "grace": "adaptive",
    "wire-dtype": "bf16",
    "outliers": "refuse",
}
_ALWAYS = {
    "num-fragments": str(FRAGMENTS),
    "heartbeat-interval-s": "0.25",
    "heartbeat-timeout-s": str(HEARTBEAT_TIMEOUT_S),
    "max-bad-payloads": "100",  # the script may poison one incarnation several times
}


def settings(preset: str | None) -> dict[str, str]:
    return ({"preset": preset} if preset else _WITHOUT_PRESET) | _ALWAYS


def make_model(seed: int) -> ByteModel:
    return ByteModel(seed, width=16, blocks=1, heads=2, alibi=False)
