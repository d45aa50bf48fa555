"""The tape as Python reads it, under Atheris: `diloco audit` and `diloco replay --explain`. The input is read as it is,
and with the right checksum on every line. Whatever it holds, the only error is a refusal in words."""

import json
import os
import random
import sys
import zlib
from contextlib import suppress
from pathlib import Path

import atheris

# Both modules need the standard library only; importing them through the package would load torch.
PACKAGE = Path(__file__).resolve().parents[2] / "diloco"
sys.path += [str(PACKAGE), str(PACKAGE / "_tools" / "replay")]
with atheris.instrument_imports(include=["audit", "rounds"]):
    import audit
    import rounds

TAPE = Path(f"/proc/self/fd/{os.memfd_create('tape')}")
LEDGERS = [audit.LedgerFile(Path("a.ledger"), "a", "0a", tokens=64, fragments=0, closed=False, pid=1, entries=0)]
ODD_VALUES = [None, True, -1, 0, 1, 2, 2**64, 10**400, 0.5, 1e308, "", "a", "b", "\ud800", [], [1], [2, 1], [[]], {}]


def read(text: bytes) -> None:
    TAPE.write_bytes(text)
    with suppress(audit.AuditError), audit.fields_required():
        audit.History(audit.EventFile(TAPE).outline())
        events, notes = audit.read_events([TAPE])
        audit.render(audit.audit(events, LEDGERS, notes)).encode()
        for at, event in enumerate(events):
            if event["event"] == "merge":
                rounds.text(rounds.explain(events, at)).encode()


def test_one_input(data: bytes) -> None:
    read(data)
    read(b"".join(b'%s,"crc":"%08x"}\n' % (line[:-1], zlib.crc32(line[:-1])) for line in data.splitlines()))


def with_odd_value(value: object, dice: random.Random) -> object:
    if not (isinstance(value, dict | list) and value) or dice.random() < 0.1:
        return dice.choice(ODD_VALUES)
    key = dice.choice(list(value) if isinstance(value, dict) else range(len(value)))
    value[key] = with_odd_value(value[key], dice)
    return value


def mutate(data: bytes, most: int, seed: int) -> bytes:
    """Every other time one value is replaced, since changed bytes seldom leave valid JSON."""
    dice, lines = random.Random(seed), data.split(b"\n")
    at = dice.randrange(len(lines))
    if seed % 2 or (event := audit.parse_event(lines[at])) is None:
        return atheris.Mutate(data, most)
    lines[at] = json.dumps(with_odd_value(event, dice), separators=(",", ":")).encode()
    return b"\n".join(lines)[:most]


if __name__ == "__main__":
    atheris.Setup(sys.argv, test_one_input, custom_mutator=mutate)
    atheris.Fuzz()
