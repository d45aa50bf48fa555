"""Reads the file of an offline W&B run. It is a LevelDB log, whose blocks of 32 KiB cut records into pieces."""

import json
from pathlib import Path

_BLOCK, _HEADER = 32768, 7
_ENDS_A_RECORD = (1, 4)


def wandb_records(file):
    data, at, record = Path(file).read_bytes(), _HEADER, b""
    while at + _HEADER <= len(data):
        if (left := _BLOCK - at % _BLOCK) < _HEADER:
            at += left
            continue
        length, kind = int.from_bytes(data[at + 4 : at + 6], "little"), data[at + 6]
        record, at = record + data[at + _HEADER : at + _HEADER + length], at + _HEADER + length
        if kind in _ENDS_A_RECORD:
            yield record
            record = b""


def wandb_rows(file):
    from wandb.proto.wandb_internal_pb2 import Record

    items = (Record.FromString(one).history.item for one in wandb_records(file))
    return [{one.key or one.nested_key[0]: json.loads(one.value_json) for one in row} for row in items if row]
