"""`diloco export`: the global model as a safetensors file."""

from __future__ import annotations

import shutil
import signal
from collections.abc import Iterator
from contextlib import contextmanager
from functools import partial
from pathlib import Path
from typing import Annotated

import typer

from diloco._run_directory import RunDirectory
from diloco._synced import replacing
from diloco._tools.command import CommandError, exits, handling, say
from diloco._tools.export.constants import correct
from diloco._tools.export.download import Download, Sink
from diloco._tools.export.held import Held
from diloco._tools.export.model_file import ModelFile
from diloco._tools.export.to_file import drafted
from diloco.cli.options import KeyFile, SyncerKeyFile
from diloco.cli.target import Target, find, has_joined, is_run


@exits("export", {ValueError: 2, OSError: 1})
def run_export(
    source: Annotated[
        str,
        typer.Argument(
            metavar="DIRECTORY|HOST:PORT", help="The --out of a launch, a --state-dir, a snapshot or a running syncer."
        ),
    ],
    file: Annotated[Path, typer.Argument(metavar="FILE.safetensors", help="The output file, replaced atomically.")],
    timeout_s: Annotated[float, typer.Option("--timeout-s", min=1.0, help="Time limit for a running syncer.")] = 3600.0,
    key_file: KeyFile = None,
    syncer_key_file: SyncerKeyFile = None,
    reuse: Annotated[
        Path | None,
        typer.Option(
            metavar="FILE",
            readable=False,
            help="An earlier export, such as the output file. What it shares with a running syncer is not downloaded.",
        ),
    ] = None,
) -> int:
    """Write the global weights and buffers as safetensors, with your model's names and dtypes.

    The names have no prefixes of DDP or torch.compile. Frozen tensors and local buffers are not included.
    """
    folder, target = Path(source), None
    if not folder.is_dir() and ("/" in source.removeprefix("tcp://") or ":" not in source):
        raise CommandError(f"'{source}' is neither a directory nor the HOST:PORT of a syncer")
    if not folder.is_dir() or (is_run(folder) and not _has_weights(folder)):
        try:
            target = find(source, key_file, syncer_key_file)
        except ConnectionError as error:
            if has_joined(folder) and _export_copy(RunDirectory(folder), file):
                return 0
            if not (stored := _stored_weights(RunDirectory(folder))):
                raise CommandError(f"{source} has no weights yet, and {error}", 1) from None
            say("export", f"no syncer of this run answers, so the weights are those in {stored}")
            if stored.is_file():
                return _copy(stored, file)
            folder = stored
    return _download(target, folder, file, reuse, timeout_s) if target else _convert(folder, file)


def _download(target: Target, folder: Path, file: Path, reuse: Path | None, timeout_s: float) -> int:
    download = Download(target.address, target.keys, timeout_s)
    model = ModelFile(download.specs, download.fixed)
    held = Held(reuse, model, partial(say, "export"))
    # SIGTERM must remove the draft too.
    with _writing(file), handling(signal.default_int_handler, signal.SIGTERM), drafted(model, file) as draft:
        got = download.into(Sink(model.specs, held.read, draft.write, draft.flush))
    if folder.is_dir():
        from diloco._launcher.state.site_copy import present_timeline

        correct(file, (present_timeline(RunDirectory(folder)) or RunDirectory(folder)).path)
    if reuse:
        print(f"reused {got.reused_bytes} bytes of {reuse}, and downloaded {got.fetched_bytes}")
    return _report(file, len(model.starts), model.parameters, got.versions)


def _convert(folder: Path, file: Path) -> int:
    from diloco._native import _C
    from diloco._tools.weights_file import write_safetensors

    weights, versions, damage = _C.read_stored_weights(str(folder))
    for text in damage:
        say("export", text)
    with _writing(file):
        write_safetensors(file, weights)
        correct(file, folder)
    numel = sum(tensor.numel() for _, tensor, _, form in weights if " " not in form)
    return _report(file, len(weights), numel, versions)


def _export_copy(site: RunDirectory, file: Path) -> bool:
    """False unless the joined site's copy has its newest weights."""
    from diloco._launcher.state import kept_weights, site_copy

    copy = site_copy.best_copy(site, partial(say, "export"))
    if not copy or site_copy.has_newer_model(site, copy):
        return False
    with _writing(file):
        kept_weights.export(copy, file)
    print(f"{file}: no syncer of this run answers, so this is the site's copy of {site_copy.described(copy)}")
    return True


def _report(file: Path, tensors: int, parameters: int, versions: list[tuple[int, int]]) -> int:
    oldest, newest = min(versions), max(versions)
    print(
        f"{file}: {tensors} tensors, {parameters} parameters, {file.stat().st_size} bytes; "
        f"fragments of versions {oldest[0]}.{oldest[1]} to {newest[0]}.{newest[1]}"
    )
    return 0


def _has_weights(folder: Path) -> bool:
    return any(folder.glob("fragment-*")) or any(folder.glob("shard-*/fragment-*"))


def _stored_weights(run: RunDirectory) -> Path | None:
    """Where a stopped run has its newest weights. At a joined site that is the model that it last fetched."""
    model, state = run.path / "model.safetensors", run.path / "state"
    if has_joined(run.path):
        return model if model.exists() else None
    if run.rescued.is_symlink():
        return run.rescued.resolve()
    for link in run.path.glob(run.moved("*").name):
        raise CommandError(f"newer weights are in {link.resolve()}; launch the run, which takes them back", 1)
    if _has_weights(state):
        return state
    origin = run.origin()  # A syncer stores the weights of a snapshot only once a learner has joined.
    return origin.folder if origin else None


def _copy(model: Path, file: Path) -> int:
    with _writing(file), replacing(file) as draft:
        shutil.copyfile(model, draft)
    print(f"{file}: the model that this site last fetched, {file.stat().st_size} bytes")
    return 0


@contextmanager
def _writing(file: Path) -> Iterator[None]:
    try:
        yield
    except ConnectionError:
        raise
    except OSError as error:
        raise CommandError(f"cannot write {file}: {error.strerror}; choose a writable directory") from None
