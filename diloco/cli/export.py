"""`diloco export`: the global model as a safetensors file."""

from __future__ import annotations

from pathlib import Path
from typing import Annotated

import typer

from diloco import _shards
from diloco._tools.command import CommandError, exits, say
from diloco.cli.options import KeyFile, SyncerKeyFile
from diloco.config import key_files


@exits("export", {ValueError: 2, OSError: 1})
def run_export(
    source: Annotated[
        str,
        typer.Argument(metavar="HOST:PORT|FOLDER", help="A running syncer, a --state-dir or a snapshot."),
    ],
    file: Annotated[Path, typer.Argument(metavar="FILE.safetensors", help="The output file, replaced atomically.")],
    timeout_s: Annotated[
        float, typer.Option("--timeout-s", min=1.0, help="Time limit for a running syncer, which sends 8 MiB/s.")
    ] = 3600.0,
    key_file: KeyFile = None,
    syncer_key_file: SyncerKeyFile = None,
) -> int:
    """Write the global weights and buffers as safetensors, with your model's names and dtypes.

    The names have no prefixes of DDP or torch.compile. Frozen tensors and local buffers are not included.
    """
    from diloco._native import _C
    from diloco._tools.weights_file import write_safetensors

    if Path(source).is_dir():
        weights, versions, damage = _C.read_stored_weights(source)
        for text in damage:
            say("export", text)
    elif "/" in source.removeprefix("tcp://") or ":" not in source:
        raise CommandError(f"'{source}' is neither a directory nor the HOST:PORT of a syncer")
    else:
        keys = key_files(key_file, syncer_key_file)
        _shards.ask(source, timeout_s, keys, need_all=True)
        weights, versions = _C.ask_weights(source, timeout_s, keys)
    try:
        write_safetensors(file, weights)
    except OSError as error:
        raise CommandError(f"cannot write {file}: {error.strerror}; choose a writable directory") from None
    numel = sum(tensor.numel() for _, tensor, _, form in weights if " " not in form)
    oldest, newest = min(versions), max(versions)
    print(
        f"{file}: {len(weights)} tensors, {numel} parameters, {file.stat().st_size} bytes; "
        f"fragments of versions {oldest[0]}.{oldest[1]} to {newest[0]}.{newest[1]}"
    )
    return 0
