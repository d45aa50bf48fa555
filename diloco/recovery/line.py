"""Reading a parcel, chunk by chunk."""

from __future__ import annotations

import time
from collections.abc import Iterator

from diloco._native import _C

_SLICE_S = 0.2  # between two looks at Ctrl-C


def chunks(line: _C.ParcelLine, patience_s: float) -> Iterator[bytes]:
    """Of the parcel last asked for. ConnectionError with the reason if it is declined, if its holder or the syncer is
    lost, or if nothing comes for `patience_s`."""
    deadline = time.monotonic() + patience_s
    while not line.whole():
        if (chunk := line.next(_SLICE_S)) is not None:
            yield chunk
            deadline = time.monotonic() + patience_s
        elif time.monotonic() >= deadline:
            raise ConnectionError(f"it has sent nothing for {patience_s:g} s")
