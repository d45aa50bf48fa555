"""Elements of trained parameters that a script sets to the same values after each step, as a mask or a frozen row.

A learner sends what `step()` has left, and codecs and the merge spread an update over its neighbours. So the global
weights keep such values only roughly. The learner writes them back whenever the model gets the global weights, and the
site's owner leaves them in a file, from which the export gets them.
"""

from __future__ import annotations

import math
from collections import deque

import safetensors.torch
import torch
from torch import Tensor

from diloco._base.launch import this_launch
from diloco._checkpoint.atomic import replacing
from diloco._checkpoint.export.extra_files import PINNED
from diloco._checkpoint.export.uploader import Uploader
from diloco._learner.parts.session import Session
from diloco._model.download import HostCopy
from diloco._model.dtensor import is_sharded, like, local, unsharded
from diloco._model.parameters import Parameter

_BITS = {2: torch.int16, 4: torch.int32, 8: torch.int64}
_SEARCH_EVERY = 16  # syncs, after the first so many
_AGREE_EVERY, _AGREE_RARELY = 16, 256  # steps, with and without edited parameters


class Pinned:
    """Compares the weights after a step that has adopted with those before the next step.

    It waits for a device and copies a parameter only once checksums have shown that the script edits that parameter.
    """

    def __init__(self, session: Session, parameters: list[Parameter], uploader: Uploader) -> None:
        self._session, self._parameters, self._uploader = session, parameters, uploader
        self.is_due = False  # whether before_step() has something to compare
        self._syncs, self._has_just_compared = 0, False
        self._sums: dict[int, Tensor] = {}  # All these keys are indices of parameters.
        self._differences = deque[tuple[list[int], HostCopy]]()
        self._edits: dict[int, _Edits] = {}
        self._agreed: dict[int, Tensor] = {}  # on the host, with NaN for the elements that are free
        self._is_active = False  # whether any rank has an edited parameter

    def after_step(self, *, adopted: bool, completed_sync: bool) -> None:
        """All ranks call it together."""
        if adopted:
            self._note_step()
        self._has_just_compared = False
        self._syncs += completed_sync
        steps = self._session.progress.steps
        if steps.bit_count() == 1 or steps % (_AGREE_EVERY if self._is_active else _AGREE_RARELY) == 0:
            self._agree(must_store=steps == 1)  # The file of an earlier stage must not hold what this one trains.

    def before_step(self) -> None:
        self.is_due = False
        for at, edits in self._edits.items():
            edits.before_step(_values(self._parameters[at]))
        if sums := [_sum(self._parameters[at]) != before for at, before in self._sums.items()]:
            self._differences.append((list(self._sums), HostCopy(sums)))
            self._has_just_compared = True
        self._sums = {}

    def skip_comparison(self) -> None:
        """Notes that the learner itself changes the weights before the next step."""
        self.is_due, self._sums = False, {}

    def restore(self) -> None:
        """Writes the values into parameters that have just got the global weights."""
        for at, kept in self._agreed.items():
            for tensor in self._parameters[at].real.data, _values(self._parameters[at]):
                values = kept.to(tensor)
                tensor.copy_(torch.where(values.isnan(), tensor, values))

    def _note_step(self) -> None:
        # A copy that was queued during this step cannot have arrived yet.
        while len(self._differences) > self._has_just_compared and self._differences[0][1].arrived:
            indices, differs = self._differences.popleft()
            for at in (at for at, one in zip(indices, differs.get(), strict=True) if one and at not in self._edits):
                self._edits[at] = _Edits(_values(self._parameters[at]))
        for at, edits in self._edits.items():
            edits.after_step(_values(self._parameters[at]))
        if self._syncs < _SEARCH_EVERY or self._syncs % _SEARCH_EVERY == 0:
            others = ((at, one) for at, one in enumerate(self._parameters) if at not in self._edits)
            self._sums = {at: _sum(one) for at, one in others if not one.tensor.is_complex()}
        self.is_due = bool(self._edits or self._sums)

    def _agree(self, *, must_store: bool) -> None:
        found = {at: edits.pinned() for at, edits in self._edits.items()}
        found = {at: values for at, values in found.items() if not values.isnan().all()}
        is_same = found.keys() == self._agreed.keys() and all(
            _bits(values).equal(_bits(self._agreed[at])) for at, values in found.items()
        )
        self._agreed, ranks = found, self._session.ranks
        told = ranks.gather((list(found), is_same and not must_store, bool(self._edits)))
        self._is_active = any(has_edits for _, _, has_edits in told)
        is_pipeline = ranks.island is not None and ranks.island.model.stages > 1  # Its stages have other parameters.
        if this_launch().is_owner and not (is_pipeline or all(is_stored for _, is_stored, _ in told)):
            self._store(sorted({at for indices, _, _ in told for at in indices}))

    def _store(self, indices: list[int]) -> None:
        tensors = {self._parameters[at].name: self._whole(at) for at in indices}
        if self._session.ranks.rank > 0:
            return
        try:
            file = self._uploader.folder() / PINNED
            if tensors:
                with replacing(file) as draft:
                    safetensors.torch.save_file(tensors, draft)
            else:
                file.unlink(missing_ok=True)
        except (OSError, safetensors.SafetensorError) as error:
            self._session.warn("files-not-kept", f"the saved model lacks what the script sets after its steps: {error}")
        else:
            self._uploader.send(file)

    def _whole(self, at: int) -> Tensor:
        """Returns the values of all ranks, in the dtype of the export."""
        parameter = self._parameters[at]
        own = self._agreed[at] if at in self._agreed else torch.full_like(parameter.real, math.nan, device="cpu")
        own = own.to(parameter.real.dtype)
        return (unsharded(like(own, parameter.tensor)) if is_sharded(parameter.tensor) else own).contiguous()


class _Edits:
    """Finds the elements of a parameter that the script has set to one value twice, and that have kept it since."""

    def __init__(self, values: Tensor) -> None:
        self._set_to = torch.full_like(values, math.nan)
        self._is_pinned = torch.zeros_like(values, dtype=torch.bool)
        self._stepped: Tensor | None = None

    def after_step(self, values: Tensor) -> None:
        self._stepped = values.clone()

    def before_step(self, values: Tensor) -> None:
        if self._stepped is None:
            return
        is_edited, is_kept = values != self._stepped.to(values.device), values == self._set_to.to(values.device)
        self._is_pinned = is_kept & (is_edited | self._is_pinned.to(values.device))
        self._set_to, self._stepped = torch.where(is_edited | is_kept, values, math.nan), None

    def pinned(self) -> Tensor:
        return torch.where(self._is_pinned, self._set_to, math.nan).cpu()


def _values(parameter: Parameter) -> Tensor:
    """Returns what this rank holds of the tensor that the script sees."""
    return local(parameter.in_model).data


def _bits(values: Tensor) -> Tensor:
    return values.view(_BITS[values.element_size()])


def _sum(parameter: Parameter) -> Tensor:
    bits = _bits(_values(parameter))
    return bits.sum(dtype=bits.dtype)
