"""The file that lets another site join a run. Mail may wrap, indent or quote it, and a checksum tells real damage."""

from __future__ import annotations

import base64
import json
import re
import textwrap
import zlib
from dataclasses import asdict, dataclass, field
from pathlib import Path

from diloco._base import config
from diloco._base.display.command import CommandError

FIRST_SITE = "first"
_FORMATS = (1, 2)  # 2 has `earlier`
_BEGIN, _END = "-----BEGIN DILOCO INVITATION-----", "-----END DILOCO INVITATION-----"


def checked_site(name: str) -> str:
    if not re.fullmatch(r"[A-Za-z0-9][A-Za-z0-9_-]{0,31}", name):
        raise CommandError(f"expected a site name of 1 to 32 letters, digits, - and _, such as lyon; got '{name}'")
    if name.lower() == FIRST_SITE or name.startswith("learner-"):  # the first site's key admits learner-*
        raise CommandError(f"the name '{name}' is reserved for the site that has the syncer; choose another")
    return name


@dataclass(frozen=True)
class Invitation:
    site: str
    address: str  # of all shards
    syncer_key: str
    public_key: str
    secret_key: str = field(repr=False)  # empty if the site has a key pair of its own
    earlier: str = ""  # the keys of the syncers that the run was taken over from, with spaces between them

    def text(self) -> str:
        fields = {name: value for name, value in asdict(self).items() if value or name != "earlier"}
        body = json.dumps({"format": _FORMATS[bool(self.earlier)]} | fields).encode()
        letters = base64.b32encode(body + zlib.crc32(body).to_bytes(4, "big")).decode().rstrip("=")
        head = f"This invites the site {self.site} to the run at {self.address}, with `diloco launch --join FILE`."
        care = "Keep it private: it contains a secret key." if self.secret_key else "It needs the site's --key-file."
        return "\n".join([head, care, _BEGIN, *textwrap.wrap(letters, 64), _END, ""])


def read_invitation(file: Path) -> Invitation:
    try:
        text = re.sub(r"[\s>\u200b\ufeff]", "", config.document(file, "invitation"))
    except ValueError as error:
        raise CommandError(f"--join: {error}") from None
    blocks = {one.partition(_END.replace(" ", ""))[0] for one in text.split(_BEGIN.replace(" ", ""))[1:]}
    if len(blocks) != 1:
        raise CommandError(
            f"--join: expected one invitation of `diloco invite`, and {file} has {len(blocks)}; copy it again"
        )
    letters = blocks.pop()
    try:
        raw = base64.b32decode(letters + "=" * (-len(letters) % 8), casefold=True)
        if zlib.crc32(raw[:-4]).to_bytes(4, "big") != raw[-4:]:
            raise ValueError
        fields = dict(json.loads(raw[:-4]))
        if (found := fields.pop("format")) not in _FORMATS:
            raise CommandError(f"--join: expected format 1 or 2, and {file} has {found}; install a newer diloco")
        invitation = Invitation(**{name: str(value) for name, value in fields.items()})
    except (ValueError, KeyError, TypeError, RecursionError):
        raise CommandError(
            f"--join: the invitation {file} is damaged or incomplete; have it sent again, best as an attachment"
        ) from None
    checked_site(invitation.site)
    return invitation
