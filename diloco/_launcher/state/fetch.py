"""Fetches the model at a joined site: python -m diloco._launcher.state.fetch OUT ADDRESS KEY_FILE

The weights also become the site's newest copy, so a stopped run is taken over exactly where it stopped.
"""

from __future__ import annotations

import sys
import uuid
from pathlib import Path

from diloco import _shards
from diloco._errors import log_warning
from diloco._launcher.core.events import Silence
from diloco._launcher.sites.follower import FollowingLine
from diloco._launcher.state.site_copy import record_of
from diloco._native import _C
from diloco._run_directory import RunDirectory
from diloco._shelf import Note, PartWriter
from diloco._tools.command import CommandError, exits
from diloco._tools.export.download import Download
from diloco._tools.export.to_tensors import to_tensors
from diloco._tools.weights_file import write_safetensors
from diloco.recovery.weights_copy import COPIES_KEPT, pieces_of

_FETCH_S = 7 * 86400  # The launcher ends this process when the syncer is lost.


@exits("launch", {OSError: 1, ValueError: 1})
def main(out: str, address: str, key_file: str) -> int:
    site = RunDirectory(Path(out))
    line = FollowingLine(address, Path(key_file), "", site)
    if isinstance(status := line.status(), Silence):
        raise CommandError(status.text, 1)
    outline = _C.ask_outline(_shards.addresses(address)[0], _FETCH_S, line.keys)
    weights, (versions, *_) = to_tensors(Download(address, line.keys, _FETCH_S))
    write_safetensors(site.path / "model.safetensors", weights)
    note: Note = record_of(status) | {"versions": versions, "outline": outline}
    try:
        writer = PartWriter(site.of_timeline(note["timeline"]).weights, "fetched", uuid.uuid4().hex, keep=COPIES_KEPT)
        writer.put(1, pieces_of({name: values for name, values, *_ in weights}), note)
    except OSError as error:
        log_warning("weights-not-kept", "a take-over would start from older weights than the model's: %s", error)
    return 0


if __name__ == "__main__":
    sys.exit(main(*sys.argv[1:]))
