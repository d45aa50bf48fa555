"""`diloco bench codec`: the preset's codec beside what memory gives, and beside the time that it saves on a link."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from functools import partial

from diloco._lab.bench.rows import Row, speed_row, time_row
from diloco._lab.bench.timing import in_turn
from diloco._lab.native import _C_lab

MEMORY_PER_ELEMENT = 20  # bytes
LINK_BYTES_PER_S = 1e9 / 8
PACKED_GOAL = 0.1  # of the time that int4 at two bits saves


def measure(elements: int, megabytes: int, turns: int, say: Callable[[str], None]) -> Iterator[Row]:
    """Measures int4 on one thread, plain and with zstd. `megabytes` is the size of a triad array."""
    say(f"encoding and decoding of {elements / 1e6:g} M elements")
    native = _C_lab.BenchWorkloads(1)
    native.add_memory(megabytes)
    native.add_codec(elements)
    names = ["triad", *(f"{what} {codec}" for codec in ("int4", "packed") for what in ("encode", "decode"))]
    seconds = in_turn({name: partial(native.run, name) for name in names}, turns)
    size = native.bytes()
    ours, triad = ((size[name], seconds[name]) for name in ("encode int4", "triad"))
    yield speed_row("codec_int4_feedback", "difference to int4 with error feedback", ours, triad, "triad", 0.4)

    def on_link_s(codec: str) -> float:
        return (size[f"decode {codec}"] - 4 * elements) / LINK_BYTES_PER_S

    def both_s(codec: str) -> list[float]:
        return [sum(pair) for pair in zip(seconds[f"encode {codec}"], seconds[f"decode {codec}"], strict=True)]

    for codec in ("int4", "packed"):  # encoding with feedback and decoding, beside the time of the bytes saved
        name, goal = ("int4 with zstd", PACKED_GOAL) if codec == "packed" else (codec, 1.0)
        text = f"{name}, {8 * LINK_BYTES_PER_S * on_link_s(codec) / elements:.3g} bits an element: encode and decode"
        saved_s = [4 * elements / LINK_BYTES_PER_S - on_link_s(codec)] * turns
        yield time_row(f"codec_{codec}_link", text, both_s(codec), saved_s, "saved at 1 Gbit/s beside f32", "<=", goal)
    extra_s = [packed - plain for packed, plain in zip(both_s("packed"), both_s("int4"), strict=True)]
    saved_s, text = [on_link_s("int4") - on_link_s("packed")] * turns, "what int4 with zstd takes more than int4"
    yield time_row("codec_packed_extra", text, extra_s, saved_s, "saved at 1 Gbit/s beside int4", "<=", PACKED_GOAL)
