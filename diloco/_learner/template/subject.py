"""The module that a framework saves, and which of the run's tensors it consists of."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any, NamedTuple

from torch import Tensor, nn

from diloco._checkpoint.export.template import Entry, Template


class Subject(NamedTuple):
    module: Any
    entries: dict[str, Entry]  # by their names in the module; tied ones have one source
    trained: set[str]  # the sources that are trained parameters
    tokenizer: Any  # if an integration has named one

    @property
    def own_class(self) -> type:
        """The module's class, without the one that FSDP2 derives from it."""
        return next(one for one in type(self.module).__mro__ if not one.__name__.startswith("FSDP"))

    @property
    def class_name(self) -> str:
        return self.own_class.__name__


Describe = Callable[[Subject, Path], Template]  # It writes the framework's small files into the folder.


def saved_tensors(model: nn.Module) -> Iterator[tuple[str, Tensor]]:
    """Yields the parameters and persistent buffers. `state_dict()` would run hooks that need all ranks."""
    yield from model.named_parameters(remove_duplicate=False)
    for path, module in model.named_modules(remove_duplicate=False):
        for key, tensor in module._buffers.items():
            if tensor is not None and key not in module._non_persistent_buffers_set:
                yield f"{path}.{key}".lstrip("."), tensor
