"""The examples of islands, as two islands of two ranks."""

from __future__ import annotations

import re
from collections.abc import Callable
from pathlib import Path

import pytest
from launched import launch_example


@pytest.mark.parametrize("name", ["ddp", "fsdp2"])
@pytest.mark.usefixtures("warm_starts")
def test_islands(name: str, sized: Callable[[str, int, int], int], tmp_path: Path) -> None:
    in_f32 = "--setting", "wire_dtype=f32"  # In int4, so small a model is hardly more than rank 0's reports.
    end = "print(f\"rank {os.environ['RANK']} sent {optimizer.stats()['bytes_out'] / 2**20:.2f} MiB\", flush=True)\n"
    first, second = launch_example(f"{name}_island", sized("steps", 60, 200), tmp_path, *in_f32, ranks=2, end=end)
    # Of a DDP island rank 0 sends the model, of an FSDP2 island each rank its half.
    found = re.findall(r"rank ([01]) sent ([0-9.]+) MiB", first)
    sent = {rank: float(mib) for rank, mib in found}
    assert len(sent) == len(found) == 2 and "rank 0 sent" not in second, first + second
    assert sent["0"] > 0.1
    share = sent["1"] / sent["0"]
    assert share == 0 if name == "ddp" else 0.9 < share < 1.1
