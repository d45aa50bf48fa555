"""Fetches the model at a joined site: python -m diloco._launcher.state.fetch OUT ADDRESS KEY_FILE

Only what the site's copy lacks is downloaded. The unrounded weights become its newest copy, so a stopped run is taken
over exactly where it stopped.
"""

from __future__ import annotations

import logging
import shutil
import sys
import uuid
from collections.abc import Callable
from contextlib import closing, suppress
from functools import lru_cache, partial
from pathlib import Path

from diloco._base.display.command import CommandError, exits
from diloco._base.errors import log_warning
from diloco._base.interruptible import result_of, started
from diloco._base.log_lines import print_lines
from diloco._base.shard_status import addresses
from diloco._checkpoint.copies import commit_part, joined, ranked_copies
from diloco._checkpoint.export.download import Download, Sink
from diloco._checkpoint.export.extra_files import download_constants, download_template, extra_files_of
from diloco._checkpoint.export.model_file import ModelFile
from diloco._checkpoint.export.template import TEMPLATE
from diloco._checkpoint.export.to_file import drafted, write_at
from diloco._checkpoint.manifest import Metadata
from diloco._checkpoint.mapped import MappedWeights
from diloco._checkpoint.run_directory import RunDirectory
from diloco._checkpoint.store import Store, Writer
from diloco._launcher.core.events import Silence
from diloco._launcher.sites.follower import FollowingClient
from diloco._launcher.state.presence import write_record

_FETCH_S = 7 * 86400  # The launcher ends this process when the syncer is lost.


@exits("launch", {OSError: 1, ValueError: 1})
def main(out: str, address: str, key_file: str) -> int:
    site = RunDirectory(Path(out))
    line = FollowingClient(address, key_file, "", site)
    asking = started(lambda: view if isinstance(view := line.view(), Silence) else line.record())
    download = Download(address, line.keys, _FETCH_S, resumes=True)
    if isinstance(record := result_of(asking), Silence):
        raise CommandError(record.text, 1)
    metadata = record | {"outline": download.outline}
    folder = site.of_timeline(metadata["timeline"])
    for draft in site.path.glob("model.safetensors.tmp.*"):  # of a fetch that was killed
        draft.unlink()
    held = _held_in(Store(folder.weights), len(addresses(address)))
    source = address, line.keys, folder.learner_states
    own = _own_extra_files(site, folder)
    lacks_template = started(lambda: TEMPLATE not in own if own else download_constants(*source))
    with closing(_NewCopy(folder, download)) as copy:
        with drafted(ModelFile(download.specs, download.fixed), site.path / "model.safetensors", folder.path) as model:

            def write(name: str, start: int, data: bytes) -> None:
                model.write_f32(name, start, data)
                copy.write(name, start, data)

            got = download.into(Sink(copy.layout.specs, held, write, model.flush))
            needs_template = result_of(lacks_template)
        write_record(folder.fetched_file, as_of=metadata["as_of"])
        print(f"reused {got.reused_bytes} bytes of this site's copy, and downloaded {got.fetched_bytes}")
        copy.keep(metadata | {"versions": got.versions})
    if needs_template:
        try:
            download_template(*source)
        except (OSError, ValueError) as error:
            write_record(folder.fetched_file, as_of=metadata["as_of"], form_error=str(error))
    return 0


def _own_extra_files(site: RunDirectory, folder: RunDirectory) -> set[str]:
    """Names the files that this launch's learners have written. Their template has this site's paths."""
    with suppress(OSError):
        began = site.lock_file.stat().st_mtime
        return {file.name for file in extra_files_of(folder.path) if file.stat().st_mtime >= began}
    return set()


def _held_in(store: Store, shards: int) -> Callable[[str, int, int], bytes]:
    """Returns a reader of the best copy. The syncer checks each piece, so damage only costs a download."""
    store.await_writers()
    try:
        tensor = lru_cache(shards)(MappedWeights(joined(ranked_copies(store)[0]).path).tensor)
    except (OSError, ValueError, LookupError, TypeError):
        return lambda *_: b""

    def held(name: str, start: int, size: int) -> bytes:
        with suppress(ValueError, LookupError):
            data = tensor(name).view("uint8")[start : start + size].tobytes()
            return data if len(data) == size else b""
        return b""

    return held


class _NewCopy:
    """Makes the downloaded weights the site's next copy. They arrive in any order, so they are first one part.

    On a full disk it gives its room to the model.
    """

    def __init__(self, folder: RunDirectory, download: Download) -> None:
        specs = (spec._replace(dtype="float32", aliases=[], buffer=False) for spec in download.specs)
        self.layout = ModelFile(specs, {})
        self._store, self._file, self._failed = Store(folder.weights), folder.path / "fetched.partial", False
        self._try(self._begin)

    def write(self, name: str, start: int, data: bytes) -> None:
        self._try(partial(write_at, self._file, self.layout.starts[name] + start, data))

    def keep(self, metadata: Metadata) -> None:
        writer = Writer(self._store, "fetched", uuid.uuid4().hex)
        self._try(partial(commit_part, writer, 1, self._file, metadata))

    def close(self) -> None:
        with suppress(OSError):
            self._file.unlink()

    def _begin(self) -> None:
        self._file.write_bytes(self.layout.known[0][1])
        if (free := shutil.disk_usage(self._file).free) < (needed := 2 * 4 * self.layout.parameters):
            raise OSError(f"expected {needed:,} free bytes for the model and its copy, got {free:,}")

    def _try(self, step: Callable[[], None]) -> None:
        try:
            if not self._failed:
                step()
        except (OSError, ValueError) as error:
            self._failed = True
            self.close()
            log_warning("weights-not-kept", "a take-over may start from older weights than the model's: %s", error)


if __name__ == "__main__":
    print_lines(logging.WARNING)  # in the form that the launcher passes on
    sys.exit(main(*sys.argv[1:]))
