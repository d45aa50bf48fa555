"""Masks that the script has changed since the run began, and buffers that it has made non-persistent.

The model keeps the script's values. The run's layout is fixed, so a launched learner also leaves the changes in a file,
from which its site corrects the export.
"""

from __future__ import annotations

import json
import zlib

import safetensors.torch
from torch import Tensor

from diloco._base.errors import Advised, name_list
from diloco._base.light import light
from diloco._checkpoint.atomic import replacing
from diloco._checkpoint.export.uploader import Uploader
from diloco._learner.parts.session import Session
from diloco._model.values.untrained import Untrained


def report_constants(session: Session, untrained: Untrained, uploader: Uploader | None, fixed: dict[str, str]) -> None:
    """Compares this learner's digests in `fixed` with the run's, and reports changes. All ranks call it together."""
    ranks = session.ranks
    names, first = ranks.of_leader(lambda: _of_run(session))
    stages = ranks.island.model.stage_of if ranks.island else [0]
    if not names or stages.index(stages[ranks.rank]) != ranks.rank:
        return
    masks = [mask for mask in untrained.masks if first.get(mask.name) != fixed[mask.name]]
    changed = {mask.name: mask.tensor for mask in masks if " " in fixed[mask.name]}
    dropped = sorted(untrained.transient().intersection(names))
    sizes = [
        f"{name} {[*one.shape]} {one.real.float().abs().nan_to_num(posinf=1).mean():.2g}"
        for name, one in changed.items()
    ]
    session.described["constants"] = f"changed ({zlib.crc32(str(sorted(sizes)).encode()):08x})" if sizes else "original"
    why_not = _store(uploader, ranks.rank, changed, dropped)
    if changed or dropped:
        text = f"the script's constant buffers {name_list([*changed, *dropped])} replace those that the run began with"
        if why_not:
            text = Advised(
                f"{text}. The export keeps the old ones, because {why_not}", "; save learner.global_state_dict()"
            )
        session.warn("script-changed", text)


def _store(uploader: Uploader | None, rank: int, changed: dict[str, Tensor], dropped: list[str]) -> str:
    """Writes and uploads the file. Returns why it could not, or ""."""
    if not uploader:
        return "this learner has no directory of a launch"
    tensors = {name: one.detach().cpu().contiguous().clone() for name, one in changed.items()}
    try:
        file = uploader.folder() / f"constants-{rank}.safetensors"
        if tensors or dropped:
            file.parent.mkdir(parents=True, exist_ok=True)
            with replacing(file) as draft:
                draft.write_bytes(safetensors.torch.save(tensors, {"dropped": json.dumps(dropped)}))
        else:
            file.unlink(missing_ok=True)
    except OSError as error:
        return f"their file cannot be written ({error})"
    uploader.send(file)
    return ""


def _of_run(session: Session) -> tuple[list[str], dict[str, str]]:
    """Returns the names of the run's tensors and its digests, which are empty until the syncer has answered."""
    if not session.native.stats()["versions"]:
        return [], {}
    tensors, fixed, _ = light.model_in(session.native.outline())
    return [*(tensor[0] for tensor in tensors), *fixed], fixed
