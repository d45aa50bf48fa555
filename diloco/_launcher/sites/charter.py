"""What a host needs to start a shard as the first site would. It is public within the run."""

from __future__ import annotations

import json
from collections.abc import Mapping
from typing import NamedTuple

from diloco._base.light import light


class Charter(NamedTuple):
    settings: Mapping[str, str]  # those that the first site was given, since the preset chooses the others
    allowed: str  # the allow-list
    site: str  # the first site's name

    def text(self) -> str:
        return json.dumps(self)

    @classmethod
    def parse(cls, text: str) -> Charter:
        """Keeps only the settings of a run, because their names become options of a program at this site."""
        settings, allowed, site = json.loads(text)
        known = {setting.name for setting in light.settings_table()}
        return cls({name: str(value) for name, value in settings.items() if name in known}, str(allowed), str(site))
