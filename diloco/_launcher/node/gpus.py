"""Tries a learner's GPUs before its script starts."""

from __future__ import annotations

import subprocess
from collections.abc import Callable

from diloco._base.errors import log_warning
from diloco._base.interruptible import result_of, started
from diloco._base.launch import update_launch
from diloco._base.old_python import code_command
from diloco._launcher.clusters.local import visible_gpus

# The GPUs are counted without a context, which also succeeds under a driver that is too old for this torch.
_OPEN_CONTEXT = "import torch; torch.ones(1, device='cuda').item()"
_LIMIT_S = 120


def claim_gpus(meanwhile: Callable[[], None]) -> None:
    """Tells the ranks which GPUs are theirs, and warns if torch cannot compute on the first of them."""
    gpus = ",".join(visible_gpus())
    update_launch(gpus=gpus)
    trial = started(lambda: _why_unusable() if gpus else "")
    meanwhile()
    if why := result_of(trial):
        text = "torch cannot use the GPUs of this learner (%s), so its script fails or trains on the CPU: %s"
        log_warning("gpus-unused", text, gpus, why)


def _why_unusable() -> str:
    """Opens a context in another process, which takes its memory with it when it ends."""
    try:
        done = subprocess.run(code_command(_OPEN_CONTEXT), capture_output=True, text=True, timeout=_LIMIT_S)
    except subprocess.TimeoutExpired:
        return f"the driver has not answered in {_LIMIT_S} s"
    errors = [line for line in done.stderr.splitlines() if "Error: " in line]
    return (errors[-1] if errors else f"the trial ended with status {done.returncode}") if done.returncode else ""
