"""Keeps a site's secrets where only their owner can read them.

That is the folder `keys` in --out, unless its file system ignores modes, as a mounted bucket does. Then the `.secret`
files go to a folder in the *key directory*, and `keys/private` names it. All that changes during a run stays in `keys`.
"""

from __future__ import annotations

import hashlib
import os
import tempfile
from collections.abc import Callable, Mapping
from contextlib import ExitStack, suppress
from pathlib import Path

from diloco._base import config
from diloco._base.display.command import CommandError
from diloco._base.errors import coded
from diloco._checkpoint.atomic import replacing

PASSWORD_FILE = "proxy.secret"
_SECRETS = ("syncer.secret", "learner.secret", "operator.secret", PASSWORD_FILE)
_POINTER = "private"
_USED_BY_OTHERS, _CHANGED_BY_OTHERS = 0o077, 0o022


def write_private(file: Path, text: str) -> None:
    """Replaces a file by one that only its owner can read, if the file system keeps modes."""
    try:
        with replacing(file) as draft:
            draft.touch(mode=0o600, exist_ok=False)
            draft.write_text(text)
    except OSError as error:
        raise OSError(f"cannot write {file}: {error.strerror}") from None


def is_private(file: Path, forbidden: int = _USED_BY_OTHERS) -> bool:
    """Applies the rule by which the syncer and its clients accept a key file."""
    found = file.stat()
    return found.st_uid in (0, os.geteuid()) and not found.st_mode & forbidden


def keeps_secrets(folder: Path) -> bool:
    """Tries whether a new file there is private. If none can be made, the write that follows tells why."""
    with suppress(OSError), ExitStack() as cleanup:
        if not folder.exists():  # Its parent may give other modes, as under an automounter.
            folder.mkdir(parents=True)
            cleanup.callback(_remove_if_empty, folder)
        with tempfile.NamedTemporaryFile(dir=folder, prefix=".probe-") as probe:
            return is_private(Path(probe.name))
    return True


def secrets_of(keys: Path) -> Path:
    """Returns the folder with the site's `.secret` files and `syncer.public`."""
    return Path((keys / _POINTER).read_text().rstrip("\n")) if (keys / _POINTER).exists() else keys


def choose_key_dir(keys: Path) -> str:
    """Returns the key directory of a launch without --key-dir, or "" if the secrets can lie in `keys`."""
    if (present := secrets_of(keys)) == keys and keeps_secrets(keys if os.path.exists(keys) else keys.parent):
        return ""
    if present != keys and os.path.isdir(present):
        return str(present.parent)
    return os.path.abspath(Path(config.variable("XDG_STATE_HOME", os.path.expanduser("~/.local/state")), "diloco/keys"))


def store_secrets(keys: Path, secrets: Mapping[str, str], key_dir: str) -> None:
    """Replaces the site's secrets, which are given by file name. `keys` must have its `syncer.public`."""
    folder, files = keys, {**secrets, "syncer.public": (keys / "syncer.public").read_text()}
    if key_dir:
        name = hashlib.sha256((files["syncer.public"] + files["learner.secret"]).encode()).hexdigest()[:16]
        _make_private(folder := Path(key_dir, name))
    for name, text in files.items():
        write_private(folder / name, text)
    if key_dir:
        write_private(keys / _POINTER, f"{folder}\n")
    else:
        (keys / _POINTER).unlink(missing_ok=True)
    if PASSWORD_FILE not in secrets:
        (folder / PASSWORD_FILE).unlink(missing_ok=True)
    for name in _SECRETS if key_dir else ():
        (keys / name).unlink(missing_ok=True)


def restore_secrets(keys: Path, key_dir: str, on_exposure: Callable[[Path], None]) -> bool:
    """Brings existing secrets to their place, and mends the modes that a copy has lost. False if there are none.

    `on_exposure` is called with the folder in which others could read them.
    """
    present = secrets_of(keys)
    places = [present, *([Path(key_dir, present.name), Path(key_dir)] if key_dir and present != keys else [])]
    if not (found := next((one for one in places if _has_secrets_of(one, keys)), None)):
        return False
    files = [found / name for name in _SECRETS if (found / name).exists()]
    is_in_place = found == present and (not key_dir or (found != keys and found.parent == Path(key_dir)))
    is_exposed = has_exposed_secrets(found)
    if is_exposed or not is_in_place:
        store_secrets(keys, {file.name: file.read_text() for file in files}, key_dir)
    if is_exposed:
        for file in filter(Path.exists, files):  # A restored backup stays where it is.
            with suppress(OSError):
                file.chmod(0o600)
        on_exposure(found)
    for file in (secrets_of(keys) / name for name in ("syncer.public", "allowed")):
        if file.exists() and not is_private(file, _CHANGED_BY_OTHERS):
            write_private(file, file.read_text())
    return True


def has_exposed_secrets(folder: Path) -> bool:
    return any(os.path.exists(folder / name) and not is_private(folder / name) for name in _SECRETS)


def exposure_warning(found: Path, keys: Path) -> str:
    text = f"Warning: others could read the secret keys in {found}. Those in {secrets_of(keys)} are private now."
    return coded("secret-exposed", text)


def _has_secrets_of(folder: Path, keys: Path) -> bool:
    """Whether the folder has secrets of this run. A key directory may hold those of many."""
    if not all(os.path.exists(folder / name) for name in ("learner.secret", "syncer.public")):
        return False
    return (folder / "syncer.public").read_text().split() == (keys / "syncer.public").read_text().split()


def _remove_if_empty(folder: Path) -> None:
    with suppress(OSError):
        folder.rmdir()


def _make_private(folder: Path) -> None:
    try:
        folder.mkdir(mode=0o700, parents=True, exist_ok=True)
        why = "" if keeps_secrets(folder) else "lets others read every file"
    except OSError as error:
        why = f"cannot be written ({error.strerror})"
    if why:
        raise CommandError(
            f"expected a private place for the secret keys, and {folder.parent} {why}. Give --key-dir with a directory "
            "on a disk that keeps file modes"
        )
