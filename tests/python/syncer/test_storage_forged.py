"""State directories that no syncer wrote: nonsense behind right checksums, links and pipes in place of files.
Wire cases 12, 64, 66 and 83."""

from __future__ import annotations

import json
import os
from pathlib import Path

import pytest
from light import FIRST, start_light
from zmtp import checksum

from diloco._lab.testing import ProcessError

SETTINGS = {"num_fragments": 1, "sync_every": 4, "outer_optimizer": "nesterov", "outer_momentum": 0.5}
THETA_BYTES, ROW_BYTES = 4096, 16


class Stored:
    """A directory with one version of one fragment, and nothing to fall back on."""

    def __init__(self, folder: Path, syncer, process) -> None:
        self.folder, self._syncer = folder, syncer
        server = self.start()
        (fleet,) = start_light(process, server.endpoint, parameters=THETA_BYTES // 4)
        server.wait_merges(FIRST, 2)
        server.stop()
        fleet.kill()
        (folder / "manifest.before.json").unlink()
        self.manifest = json.loads((folder / "manifest.json").read_text())["manifest"]
        del self.manifest["fragments"][0][1:]
        self.entry = self.manifest["fragments"][0][0]
        self.file = folder / self.entry["file"]
        self.seal()

    def start(self):
        return self._syncer(options=["--state-dir", str(self.folder)], timeout_s=30, **SETTINGS)

    def seal(self, old: str = "", new: str = "") -> None:
        """Writes the manifest, with a replacement in its text, and makes all checksums right."""
        self.entry |= {"bytes": self.file.stat().st_size, "checksum": checksum(self.file.read_bytes())}
        text = json.dumps(self.manifest, separators=(",", ":"))
        assert old in text
        body = text.replace(old, new, 1).encode()
        envelope = b'{"format":1,"checksum":"%016x","manifest":%s}\n'
        (self.folder / "manifest.json").write_bytes(envelope % (checksum(body), body))

    def expect_refusal(self, words: str) -> None:
        def files() -> dict[Path, bytes]:
            return {one: one.read_bytes() for one in self.folder.glob("*.*") if one.is_file()}

        before = files()
        with pytest.raises(ProcessError, match="exited with status 1") as refusal:
            self.start()
        assert words in str(refusal.value)
        assert files() == before


@pytest.fixture
def stored(tmp_path, syncer, process) -> Stored:
    return Stored(tmp_path / "state", syncer, process)


EPOCH = '"epoch":1'
MANIFESTS = {
    "repeated_key": (EPOCH, f"{EPOCH},{EPOCH}", "is repeated"),
    "huge_number": (EPOCH, f"{EPOCH}e30", "expected a count"),
    "negative_number": (EPOCH, '"epoch":-1', "expected a count"),
    "epoch_that_would_wrap": (EPOCH, f'"epoch":{2**64 - 1}', "at most 2^62"),
    "nan": (EPOCH, '"epoch":NaN', "cannot be understood"),
    "deep_nesting": (EPOCH, f'{EPOCH},"x":{"[" * 100_000}{"]" * 100_000}', "nested too deeply"),
    "control_character": ("layer", "la\x01yer", "control character"),
    "version_of_a_later_epoch": ('"version":[1,', '"version":[9,', "of a later epoch"),
    "extent_beyond_the_model": ('"extents":[[4,', '"extents":[[400,', "extents are not those of its model"),
    "bytes_that_would_wrap": ("[1,256]", f"[1,{2**62 - 768}]", "can be addressed"),
    "file_elsewhere": ('"file":"', '"file":"../state/', "a file outside the directory"),
}


@pytest.mark.parametrize("case", MANIFESTS)
def test_a_manifest_that_makes_no_sense_is_refused(stored, case):
    old, new, words = MANIFESTS[case]
    stored.seal(old, new)
    stored.expect_refusal(words)


def test_unknown_fields_are_ignored(stored):
    stored.seal(EPOCH, f'{EPOCH},"of_a_later_release":[1]')
    stored.start().wait_line("has the weights of 1 fragment,")


FILES = {
    "no_momentum": (lambda data: data[: -ROW_BYTES - THETA_BYTES] + data[-ROW_BYTES:], "has 0 bytes of outer state"),
    "one_byte_less": (lambda data: data[:-1], "has 4095 bytes of outer state"),
    "trailing_bytes": (lambda data: data + bytes(4), "has 4100 bytes of outer state"),
    "another_format": (lambda data: b"PK\3\4" + data, "header that is longer than the file"),
    "incarnation_twice": (lambda data: data.replace(b"[1,2]", b"[2,2]") + data[-ROW_BYTES:], "repeats an incarnation"),
}


@pytest.mark.parametrize("case", FILES)
def test_a_fragment_that_makes_no_sense_is_refused(stored, case):
    change, words = FILES[case]
    stored.file.write_bytes(change(stored.file.read_bytes()))
    stored.seal()
    stored.expect_refusal(words)


def test_a_pipe_is_not_waited_for(stored):
    for file, words in ((stored.file, "is not a regular file"), (stored.folder / "manifest.json", "is damaged")):
        file.unlink()
        os.mkfifo(file)
        stored.expect_refusal(words)


def test_nothing_is_written_through_a_link(stored, syncer, tmp_path):
    victim = tmp_path / "victim"
    victim.write_text("precious")
    (stored.folder / "manifest.next.json").symlink_to(victim)
    assert stored.start().stop() == 0
    (stored.folder / "lock").unlink()
    (stored.folder / "lock").symlink_to(victim)
    stored.expect_refusal("is a symbolic link")
    (tmp_path / ".probe").symlink_to(victim)
    with pytest.raises(ProcessError, match="capture: cannot write"):
        syncer(options=["--capture", str(tmp_path)])
    assert victim.read_text() == "precious"


def test_the_directory_itself_may_be_a_link(stored, tmp_path):
    stored.folder.symlink_to(stored.folder.rename(tmp_path / "larger disk"))
    stored.start().wait_line("has the weights of 1 fragment,")
