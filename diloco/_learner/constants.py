"""Buffers that training never changes, and that the script now makes otherwise than when the run began.

The model keeps the script's values. The run's layout is fixed, so a launched learner also leaves them in a file, from
which its site corrects the export.
"""

from __future__ import annotations

import json
import re
import zlib
from collections.abc import Collection

import safetensors.torch
import torch
from torch import Tensor

from diloco._base.errors import Advised, name_list
from diloco._base.light import light
from diloco._checkpoint.atomic import replacing
from diloco._checkpoint.export.uploader import Uploader
from diloco._learner.parts.session import Session
from diloco._model.parameters import Parameter
from diloco._model.values.buffers import Buffer, Buffers
from diloco._model.values.computed import is_computed
from diloco._model.values.digests import digests
from diloco._model.values.untrained import Untrained

_ROTARY = re.compile(r"rotary|inv_freq|freqs_cis")  # A run of version 0.2 has no digests of its first buffers.


class Constants:
    """Finds the changed constants, and keeps the script's values. Make it before the learner joins."""

    def __init__(self, untrained: Untrained, reshaped: Collection[Buffer]) -> None:
        self._untrained = untrained
        self._own = {one: one.numbers.to("cpu", copy=True) for one in untrained.buffers if is_computed(one.tensor)}
        self._changed = {one.name: one.tensor for one in reshaped}
        self._first: dict[str, str] = {}  # digests of the values with which the run began
        self._dropped: list[str] = []
        self._report_is_due = False
        self._fragments = 0

    def computed(self) -> list[Parameter]:
        return [Parameter(buffer.name, buffer.tensor) for buffer in self._own]

    @property
    def is_open(self) -> bool:
        return bool(self._own)

    def joined(
        self, session: Session, buffers: Buffers, uploader: Uploader | None, fixed: dict[str, str], *, has_weights: bool
    ) -> None:
        """Compares this learner's digests in `fixed` with the run's. All ranks call it together."""
        self._session, self._buffers, self._uploader = session, buffers, uploader
        names, self._first, trained, self._fragments = session.ranks.of_leader(lambda: _of_run(session, has_weights))
        masks = [mask for mask in self._untrained.masks if names and self._first.get(mask.name) != fixed[mask.name]]
        self._changed |= {mask.name: mask.tensor for mask in masks if " " in fixed[mask.name]}
        self._dropped = sorted(self._untrained.transient().intersection(names))
        may_differ = {name for name in fixed if self._first.get(name) != fixed[name] or _ROTARY.search(name)}
        self._own = {one: values for one, values in self._own.items() if trained and one.name in may_differ}
        self._report_is_due = bool(names)
        self.look(for_the_last_time=has_weights)

    def after_adoption(self) -> None:
        """Looks at the first weights as they come. Only rank 0 knows which have, so the others look for two syncs."""
        is_due = self._session.ranks.rank == 0 or self._session.native.stats()["adoptions"] >= 2 * self._fragments
        self.look(for_the_last_time=is_due and self._session.ever_adopted())

    def look(self, *, for_the_last_time: bool) -> None:
        """Restores constants that an adoption has replaced. The file of the last start stays until all are known."""
        found = {one: own for one, own in self._own.items() if self._is_replaced(one, own)}
        self._own = {} if for_the_last_time else {one: own for one, own in self._own.items() if one not in found}
        if found:
            self._buffers.keep_local(found)
            self._changed |= {buffer.name: buffer.tensor for buffer in found}
            self._report_is_due = True
        if self._report_is_due and not self._own:
            self._report_is_due = False
            self._report()

    def _is_replaced(self, buffer: Buffer, own: Tensor) -> bool:
        """Returns whether it now has the run's first values.

        Other devices and dtypes compute slightly different ones.
        """
        own, now = own.double(), buffer.numbers.cpu().double()
        if torch.allclose(own, now, rtol=0.01, atol=0.01 * float(own.max()) if own.min() < 0 < own.max() else 0.0):
            return False
        is_first = digests([Parameter(buffer.name, buffer.tensor)], [])[buffer.name] == self._first.get(buffer.name)
        return is_first or (bool(_ROTARY.search(buffer.name)) and is_computed(buffer.tensor))

    def _report(self) -> None:
        session, ranks = self._session, self._session.ranks
        stages = ranks.island.model.stage_of if ranks.island else [0]
        if stages.index(stages[ranks.rank]) != ranks.rank:
            return
        sizes = [
            f"{name} {[*one.shape]} {one.real.float().abs().nan_to_num(posinf=1).mean():.2g}"
            for name, one in self._changed.items()
        ]
        session.described["constants"] = (
            f"changed ({zlib.crc32(str(sorted(sizes)).encode()):08x})" if sizes else "original"
        )
        why_not = self._store()
        if names := [*self._changed, *self._dropped]:
            text = f"the script's constant buffers {name_list(names)} replace those that the run began with"
            if why_not:
                text = Advised(
                    f"{text}. The export keeps the old ones, because {why_not}", "; save learner.global_state_dict()"
                )
            session.warn("script-changed", text)

    def _store(self) -> str:
        """Writes and uploads the file. Returns why it could not, or ""."""
        if not (uploader := self._uploader):
            return "this learner has no directory of a launch"
        tensors = {name: one.detach().cpu().contiguous().clone() for name, one in self._changed.items()}
        try:
            file = uploader.folder() / f"constants-{self._session.ranks.rank}.safetensors"
            if tensors or self._dropped:
                file.parent.mkdir(parents=True, exist_ok=True)
                with replacing(file) as draft:
                    draft.write_bytes(safetensors.torch.save(tensors, {"dropped": json.dumps(self._dropped)}))
            else:
                file.unlink(missing_ok=True)
        except OSError as error:
            return f"their file cannot be written ({error})"
        uploader.send(file)
        return ""


def _of_run(session: Session, has_weights: bool) -> tuple[list[str], dict[str, str], bool, int]:
    """Returns the run's tensor names and digests, whether its buffers may be trained, and its fragment count."""
    if not (versions := session.native.stats()["versions"]):
        return [], {}, False, 0
    tensors, fixed, _ = light.model_in(session.native.outline())
    trained = all(steps for _, steps in versions) if has_weights else _has_merged(session)
    return [*(tensor[0] for tensor in tensors), *fixed], fixed, trained, len(versions)


def _has_merged(session: Session) -> bool:
    """Asks the syncer whether all fragments are trained, for a learner whose first weights are on their way."""
    try:
        return all(outer_steps for _, outer_steps in session.run_state().versions.values())
    except (ConnectionError, ValueError):
        return True
