"""`diloco export`: the global model as a safetensors file, or as the folder that its framework loads."""

from __future__ import annotations

import shutil
import signal
import tempfile
from collections.abc import Callable, Iterator
from concurrent.futures import wait
from contextlib import contextmanager
from functools import partial
from pathlib import Path
from typing import Annotated

import typer

from diloco._base.display.command import CommandError, exits, handling, say
from diloco._base.display.waiting import WaitLine
from diloco._base.interruptible import result_of, started
from diloco._checkpoint.atomic import replacing
from diloco._checkpoint.export.download import Download, Sink
from diloco._checkpoint.export.extra_files import download_constants, download_template, extra_files_of, template_of
from diloco._checkpoint.export.folder import draft_in, edited, fill, is_free
from diloco._checkpoint.export.from_state import StoredWeights, UnreadableError
from diloco._checkpoint.export.held import Held
from diloco._checkpoint.export.model_file import ModelFile
from diloco._checkpoint.export.to_file import Draft, drafted
from diloco._checkpoint.links import target_of
from diloco._checkpoint.run_directory import RunDirectory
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
    file: Annotated[
        str,
        typer.Argument(
            metavar="FILE.safetensors|FOLDER/", help="A file, replaced atomically, or a folder, with its slash."
        ),
    ],
    timeout_s: Annotated[
        float, typer.Option("--timeout-s", min=1.0, help="How long a running syncer may send nothing.")
    ] = 3600.0,
    key_file: KeyFile = None,
    syncer_key_file: SyncerKeyFile = None,
    reuse: Annotated[
        Path | None,
        typer.Option(
            metavar="FILE",
            readable=False,
            help="An earlier export, such as the output file. Parts that have not changed are not downloaded again.",
        ),
    ] = None,
) -> int:
    """Write the global weights as a safetensors file, or as the folder that their framework loads.

    A file has your model's names and dtypes, without the prefixes of DDP or torch.compile. It lacks large frozen
    tensors and local buffers. A folder is the same as the model/ that a launch writes at its end.
    """
    if not Path(source).is_dir() and ("/" in source.removeprefix("tcp://") or ":" not in source):
        raise CommandError(f"'{source}' is neither a directory nor the HOST:PORT of a syncer")
    output, reach = Path(file), partial(find, source, key_file, syncer_key_file)
    export = partial(_to_file, source, reach, reuse, timeout_s)
    with handling(signal.default_int_handler, signal.SIGTERM):  # SIGTERM must remove the drafts too.
        if str(file).endswith("/") or output.is_dir():
            _to_folder(source, reach, output, export)
        else:
            print(f"{output}: {export(output)}")
            if not output.suffix and _template_in(source):
                say("export", f"{output} is one file. A name that ends with a slash gives the framework's folder")
    return 0


def _to_folder(source: str, reach: Callable[[], Target], folder: Path, export: Callable[[Path], str]) -> None:
    if folder.is_file():
        raise CommandError(f"expected a folder, and {folder} is a file; remove it, or choose another name")
    if not is_free(folder):
        raise _occupied(folder)
    with _writing(folder), draft_in(folder) as draft:
        if not (template := _template_in(source) or _template_of_syncer(source, reach, draft)):
            raise CommandError(
                f"cannot write {folder}: a folder needs a launch whose learners have trained a framework's model "
                f"(docs/reference/launcher.md), and {source} has none. Name a FILE.safetensors instead"
            )
        what = export(exported := draft / "exported.safetensors")
        print(f"The global weights for {folder}: {what}\n{fill(template, exported, folder, draft, _refuse_edits)}")


def _occupied(folder: Path) -> CommandError:
    return CommandError(f"expected a new or empty folder, or an unchanged export, and {folder} has other contents")


def _refuse_edits(folder: Path) -> list[Path]:
    """Reads the whole earlier export, and raises CommandError unless it finds no edits."""
    line = WaitLine(f"the check that the old model in {folder} is unchanged", partial(say, "export"))
    edits = started(partial(edited, folder))
    while not wait([edits], timeout=0.1).done:
        line.show()
    if edits.result():
        raise _occupied(folder)
    return []


def _template_in(source: str) -> Path | None:
    return template_of(folder) if (folder := _extra_files_in(source)) else None


def _template_of_syncer(source: str, reach: Callable[[], Target], draft: Path) -> Path | None:
    if Path(source).is_dir() and not has_joined(Path(source)):
        return None
    target = reach()
    download_template(target.address, target.keys, draft)
    return template_of(draft)


@contextmanager
def _with_constants(source: str, target: Target, model: ModelFile, file: Path) -> Iterator[Draft]:
    """Yields a draft that gets the site's changed constants, or else the syncer's. Those arrive beside the weights."""
    if (own := _extra_files_in(source)) and (extra_files_of(own) or not has_joined(Path(source))):
        with drafted(model, file, own) as draft:
            yield draft
        return
    with tempfile.TemporaryDirectory() as folder, drafted(model, file, Path(folder)) as draft:
        arriving = started(partial(download_constants, target.address, target.keys, Path(folder)))
        try:
            yield draft
            result_of(arriving)
        finally:
            wait([arriving], timeout=1.0)


def _extra_files_in(source: str) -> Path | None:
    if not Path(source).is_dir():
        return None
    from diloco._launcher.state.site_copy import learners_directory

    return learners_directory(RunDirectory(Path(source)))


def _to_file(source: str, reach: Callable[[], Target], reuse: Path | None, timeout_s: float, file: Path) -> str:
    """Returns what the file holds."""
    folder = Path(source)
    if folder.is_dir() and (_has_weights(folder) or not is_run(folder)):
        return _convert(folder, folder, file)
    try:
        target = reach()
    except ConnectionError as error:
        if has_joined(folder) and (what := _export_copy(RunDirectory(folder), file)):
            return what
        if not (stored := _stored_weights(RunDirectory(folder))):
            raise CommandError(f"{source} has no weights yet, and {error}", 1) from None
        say("export", f"no syncer of this run answers, so the weights are those in {stored}")
        return _copy(stored, file) if stored.is_file() else _convert(stored, folder, file)
    download = Download(target.address, target.keys, timeout_s)
    model = ModelFile(download.specs, download.fixed)
    held = Held(reuse, model, partial(say, "export"))
    with _writing(file), _with_constants(source, target, model, file) as draft:
        got = download.into(Sink(model.specs, held.read, draft.write, draft.flush))
    if reuse:
        print(f"reused {got.reused_bytes} bytes of {reuse}, and downloaded {got.fetched_bytes}")
    return _described(file, model, got.versions)


def _convert(folder: Path, extra_files: Path, file: Path) -> str:
    weights = StoredWeights(folder)
    with _writing(file):
        weights.export(file, extra_files)
    for text in weights.damage:
        say("export", text)
    return _described(file, weights.model, weights.versions)


def _export_copy(site: RunDirectory, file: Path) -> str:
    """Returns "" unless the joined site's copy has its newest weights."""
    from diloco._checkpoint.copies import export_copy
    from diloco._launcher.state import site_copy

    copy = site_copy.best_copy(site, partial(say, "export"))
    if not copy or site_copy.has_newer_model(site, copy):
        return ""
    with _writing(file):
        export_copy(copy, file)
    return f"no syncer of this run answers, so this is the site's copy of {site_copy.described(copy)}"


def _described(file: Path, model: ModelFile, versions: list[tuple[int, int]]) -> str:
    oldest, newest = min(versions), max(versions)
    return (
        f"{len(model.starts)} tensors, {model.parameters} parameters, {file.stat().st_size} bytes; "
        f"fragments of versions {oldest[0]}.{oldest[1]} to {newest[0]}.{newest[1]}"
    )


def _has_weights(folder: Path) -> bool:
    return any(folder.glob("fragment-*")) or any(folder.glob("shard-*/fragment-*"))


def _stored_weights(run: RunDirectory) -> Path | None:
    """Returns where a stopped run has its newest weights. At a joined site that is the model that it last fetched."""
    model, state = run.path / "model.safetensors", run.path / "state"
    if has_joined(run.path):
        return model if model.exists() else None
    if rescued := target_of(run.rescued):
        return rescued
    for link in run.path.glob(run.moved("*").name):
        raise CommandError(f"newer weights are in {target_of(link) or link}; launch the run, which takes them back", 1)
    if _has_weights(state):
        return state
    origin = run.origin()  # A syncer stores the weights of a snapshot only once a learner has joined.
    return origin.folder if origin else None


def _copy(model: Path, file: Path) -> str:
    with _writing(file), replacing(file) as draft:
        shutil.copyfile(model, draft)
    return f"the model that this site last fetched, {file.stat().st_size} bytes"


@contextmanager
def _writing(file: Path) -> Iterator[None]:
    try:
        yield
    except (ConnectionError, UnreadableError):
        raise
    except OSError as error:
        raise CommandError(f"cannot write {file}: {error.strerror}; choose a writable directory") from None
