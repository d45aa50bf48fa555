"""The global weights under the names of the model's own state_dict()."""

from __future__ import annotations

import re
import sys
from typing import Any

from torch import Tensor, nn

from diloco._base.errors import Advised, name_list
from diloco._learner.parts.replica import Replica
from diloco._learner.parts.session import Session
from diloco._learner.template.hints import hints_of
from diloco._model.dtensor import unsharded
from diloco._model.island import Island
from diloco._model.parameters import Named, named_tensors, storage_key, without_wrappers


def copy_of_state(model: Named, island: Island | None) -> dict[str, Any]:
    """Copies the state_dict() of all pipeline stages to the CPU, unsharded. Tied ones stay tied within a stage."""
    state = model.state_dict() if isinstance(model, nn.Module) else dict(named_tensors(model))
    tensors = {name: value for name, value in state.items() if isinstance(value, Tensor)}
    once = {storage_key(tensor): tensor for tensor in tensors.values()}
    copies = {key: unsharded(tensor.detach()) for key, tensor in once.items()}
    own = {name: copies[storage_key(tensor)] for name, tensor in tensors.items()}
    state.update(island.of_all_stages(own) if island else own)
    return state


def _describes(key: str, weights: set[str]) -> bool:
    """Whether bitsandbytes keeps the scales of one of these weights under that key. No export has frozen weights."""
    found = re.fullmatch(r"(.*?)(weight\..+|SCB|weight_format)", key)
    return found is not None and f"{found[1]}weight" in weights


def warn_of_other_names(session: Session, replica: Replica, fixed: dict[str, str]) -> None:
    """Warns if the export will not have the keys of the model's state_dict().

    Hooks may rename the entries of a state_dict(), and modules may add some that are no parameters or buffers.
    """
    model = replica.model
    fsdp1 = getattr(sys.modules.get("torch.distributed.fsdp"), "FullyShardedDataParallel", ())
    if not isinstance(model, nn.Module) or any(isinstance(module, fsdp1) for module in model.modules()):
        return  # FSDP1 would copy the model
    if hints_of(model).describe:
        return  # Its integration saves the global weights under their own names.
    model = getattr(model, "_orig_mod", model)
    if isinstance(model, nn.parallel.DistributedDataParallel | nn.DataParallel):
        model = model.module
    try:
        keys = {without_wrappers(key) for key in model.state_dict()}
    except Exception:  # a model that cannot be saved can still be trained
        return
    registered = (*model.named_parameters(remove_duplicate=False), *model.named_buffers(remove_duplicate=False))
    other = keys - {without_wrappers(name) for name, _ in registered}
    frozen = {without_wrappers(name) for name, one in model.named_parameters() if not one.requires_grad}
    other = {key for key in other if not _describes(key, frozen)}
    other |= {*(one.name for one in replica.parameters), *(one.name for one in replica.buffers.all)} - keys
    other -= replica.untrained.transient() - keys
    other |= {mask.name for mask in replica.untrained.masks if " " not in fixed[mask.name]}
    if other and session.ranks.rank == 0:
        session.warn(
            "export-names",
            Advised(
                f"the export will not match the model's state_dict() in {name_list(sorted(other))}",
                ". For a file that loads strictly, save learner.global_state_dict()",
            ),
        )
