"""The benchmark's directory, and the results that are stored in it."""

from __future__ import annotations

import json
import math
import os
import threading
import time
from collections.abc import Callable
from functools import cached_property
from pathlib import Path
from typing import Any

import torch

import diloco
from benchmarks.gpu.sizes import Sizes

Result = dict[str, Any]


def this_machine() -> str:
    gpus = torch.cuda.device_count()
    device = f"{gpus} {torch.cuda.get_device_name()}" if gpus else "no GPU"
    return f"{device}, {len(os.sched_getaffinity(0))} cores, torch {torch.__version__}, diloco {diloco.__version__}"


class Bench:
    def __init__(self, out: Path, sizes: Sizes) -> None:
        out.mkdir(parents=True, exist_ok=True)
        self.out, self.sizes, self.file = out, sizes, out / "results.json"
        self.deadline = math.inf  # of the current part, by time.monotonic()
        self.results: dict[str, Result] = json.loads(self.file.read_text()) if self.file.exists() else {}
        self._lock = threading.Lock()
        if (stored := self.results.setdefault("sizes", {"name": sizes.name})["name"]) != sizes.name:
            raise SystemExit(f"expected results at {sizes.name} sizes, and {self.file} has {stored} ones; change --out")

    def once(self, name: str, measure: Callable[[], Result]) -> Result:
        """Returns the stored result of this name, which it first measures and stores if there is none."""
        if name not in self.results:
            began = time.monotonic()
            result = measure()
            print(f"{name} ({time.monotonic() - began:.0f} s): {json.dumps(result)}", flush=True)
            with self._lock:
                self.results[name] = result | {"machine": this_machine()}
                draft = self.file.with_suffix(".tmp")
                draft.write_text(json.dumps(self.results, indent=1) + "\n")
                draft.replace(self.file)
        return self.results[name]

    @cached_property
    def text(self) -> Path:
        """The folder of the tokens. Losses are comparable only on one text, so any other than the first is refused."""
        from benchmarks.gpu import corpus  # Only the parts that train need the package tokenizers.

        folder = self.out / "text"
        facts = corpus.prepare(folder, self.sizes.text_bytes, self.sizes.llama.vocabulary)
        if self.once("text", lambda: facts)["crc"] != facts["crc"]:
            raise RuntimeError(f"the installed sources differ from those behind {self.file}; change --out")
        return folder
