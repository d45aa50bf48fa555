"""The model and the optimizer of a ZeRO engine as a learner expects them, with a tensor and a state per parameter."""

from __future__ import annotations

from collections import ChainMap
from collections.abc import Iterator, Mapping
from typing import Any

import torch
from torch import Tensor, nn
from torch.optim import Optimizer

from diloco._loop.toolkit import Span, hints_of, local, tensors_of
from diloco.integrations._zero.partitions import Partitions, untrained_piece
from diloco.integrations._zero.rows import Rows


def model_view(model: nn.Module, masters: Mapping[Tensor, Tensor]) -> nn.Module:
    """Makes a module with the model's names and buffers, and the masters as parameters. All ranks call it."""
    tensors = dict(masters)
    for parameter in model.parameters():
        if parameter not in tensors:
            piece = untrained_piece(parameter)
            tensors[parameter] = Rows([piece]).tensors[parameter] if piece else parameter.detach()
        tensors[parameter].requires_grad_(parameter.requires_grad)

    def view_of(module: nn.Module) -> nn.Module:
        view = nn.Module()
        vars(view).update(
            _parameters={name: tensors[one] for name, one in module._parameters.items() if one is not None},
            _modules={name: view_of(one) for name, one in module._modules.items() if one is not None},
            _buffers=module._buffers,
            _non_persistent_buffers_set=module._non_persistent_buffers_set,
        )
        return view

    root = view_of(model)
    hints_of(root).original = model
    return root


def optimizer_view(partitions: Partitions, masters: Mapping[Tensor, Tensor]) -> Optimizer:
    """Makes an optimizer with a state for each parameter.

    Its class is named like that of the real optimizer, because learners compare these names to find a donor.
    """
    view: Optimizer = type(type(partitions.optimizer).__name__, (_OptimizerView,), {})(partitions, masters)
    return view


class _Group(ChainMap[str, Any]):
    """Puts other "params" in front of a real group, which receives what schedulers write."""

    def __setitem__(self, key: str, value: Any) -> None:
        self.maps[-1][key] = value


class _MomentViews(Mapping[Tensor, dict[str, Any]]):
    """Gives views of the flat moments, and the counters that the parameters of a master share."""

    def __init__(self, partitions: Partitions, masters: Mapping[Tensor, Tensor]) -> None:
        self._partitions = partitions
        self._pieces = {masters[piece.parameter]: piece for pieces in partitions.pieces for piece in pieces}

    def __iter__(self) -> Iterator[Tensor]:
        return (tensor for tensor, piece in self._pieces.items() if piece.flat in self._partitions.optimizer.state)

    def __len__(self) -> int:
        return sum(1 for _ in self)

    def __getitem__(self, tensor: Tensor) -> dict[str, Any]:
        piece = self._pieces[tensor]
        state = dict(self._partitions.optimizer.state.get(piece.flat, {}))
        for key, value in state.items():
            if isinstance(value, Tensor) and value.shape == piece.flat.shape:
                own = piece.within(value)
                state[key] = Span(own, piece.own.start, piece.shape) if len(piece.ranges) > 1 else own.view(piece.shape)
        return state


class _OptimizerView(Optimizer):
    def __init__(self, partitions: Partitions, masters: Mapping[Tensor, Tensor]) -> None:
        self._partitions, self._master_of = partitions, masters.__getitem__
        self._tensors_by_group: list[list[Tensor]] = [[] for _ in partitions.optimizer.param_groups]
        for group, pieces in zip(partitions.group_of, partitions.pieces, strict=True):
            self._tensors_by_group[group] += [masters[piece.parameter] for piece in pieces]
        self.__setstate__({"defaults": dict(partitions.optimizer.defaults), "state": _MomentViews(partitions, masters)})

    @property
    def param_groups(self) -> list[Any]:  # type: ignore[override]
        groups = zip(self._tensors_by_group, self._partitions.optimizer.param_groups, strict=True)
        return [_Group({"params": tensors}, group) for tensors, group in groups]

    @property
    def stands_for(self) -> Any:
        """The optimizer that makes the updates, and so applies the inner scale."""
        return self._partitions.optimizer

    def load_state_dict(self, state_dict: dict[str, Any]) -> None:
        """Loads only the state, which is what recovery brings."""
        partitions = self._partitions
        saved = {tensor: state_dict["state"].get(number, {}) for number, tensor in enumerate(tensors_of(self))}
        moments = {key for state in saved.values() for key, value in state.items() if getattr(value, "ndim", 0)}
        for flat, pieces, at in zip(partitions.masters, partitions.pieces, partitions.group_of, strict=True):
            group, state = partitions.optimizer.param_groups[at], partitions.optimizer.state[flat]
            counts_on = flat.device if group.get("fused") or group.get("capturable") else "cpu"
            for piece in pieces:
                for key, value in saved[self._master_of(piece.parameter)].items():
                    if key not in moments:
                        state[key] = value.to(counts_on, copy=True) if isinstance(value, Tensor) else value
                        continue
                    if key not in state:
                        state[key] = torch.zeros_like(flat)
                    piece.within(state[key]).copy_(local(value).reshape(-1))
