"""Small optimizers that keep weights or state the way common libraries do."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from typing import Any

import torch
from torch import Tensor, nn
from torch.optim import Optimizer
from torch.utils._pytree import tree_map
from toys import batch

import diloco

# A round every two steps whose result is known: the global weights move by half of the learner's change.
HALVING: dict[str, Any] = {
    "preset": "none",
    "mode": "lockstep",
    "sync_every": 2,
    "num_fragments": 1,
    "overlap_steps": 0,
    "outer_optimizer": "sgd",
    "outer_lr": 0.5,
    "merge": "mean",
    "wire_dtype": "f32",
    "shutdown_s": 0.1,
}


def backward(model: nn.Module, step: int, scale: float = 1.0) -> None:
    inputs, targets = batch(step)
    model.zero_grad()
    outputs = model(inputs.to(next(model.parameters()).dtype))
    (scale * nn.functional.mse_loss(outputs.float(), targets)).backward()


def train(model: nn.Module, optimizer: Optimizer, steps: int, first: int = 0) -> None:
    for step in range(first, first + steps):
        backward(model, step)
        optimizer.step()


def wrap(inner: Any, model: nn.Module, address: str, **options: Any) -> diloco.DiLoCoOptimizer:
    return diloco.DiLoCoOptimizer(inner, model, address, tokens=lambda: 16, **options)


def values(model: nn.Module) -> dict[str, Tensor]:
    return {name: parameter.detach().clone() for name, parameter in model.named_parameters()}


class InState(Optimizer):
    """Momentum SGD with a float32 copy of each parameter in its state, made at the first step unless `eager`."""

    def __init__(self, params: Iterable[Tensor], eager: bool = False, lr: float = 0.05) -> None:
        super().__init__(params, {"lr": lr})
        for parameter in self.param_groups[0]["params"] if eager else ():
            self._state_of(parameter)

    def _state_of(self, parameter: Tensor) -> dict[str, Tensor]:
        if not self.state[parameter]:
            wide = parameter.detach().float().clone()
            self.state[parameter] = {"wide": wide, "speed": torch.zeros_like(wide)}
        return self.state[parameter]

    def master(self, parameter: Tensor) -> Tensor:
        return self.state[parameter]["wide"]

    @torch.no_grad()
    def step(self) -> None:
        for parameter in self.param_groups[0]["params"]:
            if parameter.grad is not None:
                state = self._state_of(parameter)
                state["wide"].sub_(state["speed"].mul_(0.5).add_(parameter.grad), alpha=self.param_groups[0]["lr"])
                parameter.copy_(state["wide"])


class Nested(Optimizer):
    """Holds an AdamW over float32 copies, made at the first step unless `eager`."""

    def __init__(self, params: Iterable[Tensor], eager: bool = False) -> None:
        super().__init__(params, {"lr": 0.01})
        self.base = self._make() if eager else None

    def _make(self) -> Optimizer:
        return torch.optim.AdamW([p.detach().float().clone() for p in self.param_groups[0]["params"]], lr=0.01)

    def _pairs(self) -> dict[Tensor, Tensor]:
        return dict(zip(self.param_groups[0]["params"], self.base.param_groups[0]["params"], strict=True))

    def master(self, parameter: Tensor) -> Tensor:
        return self._pairs()[parameter]

    @torch.no_grad()
    def step(self) -> None:
        self.base = self.base or self._make()
        for parameter, master in self._pairs().items():
            master.grad = None if parameter.grad is None else parameter.grad.float()
        self.base.step()
        for parameter, master in self._pairs().items():
            parameter.copy_(master)


class Hidden(Optimizer):
    """SGD whose float32 copies are in a closure, where nothing can find them."""

    def __init__(self, params: Iterable[Tensor], eager: bool = True, lr: float = 0.05) -> None:
        super().__init__(params, {"lr": lr})
        copies = {p: p.detach().float().clone() for p in self.param_groups[0]["params"]} if eager else {}
        self.master: Callable[[Tensor], Tensor] = lambda p: copies.setdefault(p, p.detach().float().clone())
        self.made: Callable[[Tensor], Tensor | None] = copies.get

    @torch.no_grad()
    def step(self) -> None:
        for parameter in self.param_groups[0]["params"]:
            if parameter.grad is not None:
                parameter.copy_(self.master(parameter).sub_(parameter.grad, alpha=self.param_groups[0]["lr"]))


class Averaging(Optimizer):
    """Like the schedule-free optimizers: a second copy of the weights, and other parameter values in eval mode."""

    def __init__(self, params: Iterable[Tensor]) -> None:
        super().__init__(params, {"lr": 0.05, "train_mode": True})

    @torch.no_grad()
    def _switch(self, train_mode: bool, weight: float) -> None:
        group = self.param_groups[0]
        if group["train_mode"] != train_mode:
            for parameter, state in self.state.items():
                parameter.lerp_(state["z"], weight)
        group["train_mode"] = train_mode

    def eval(self) -> None:
        self._switch(False, 1 - 1 / 0.9)

    def train(self) -> None:
        self._switch(True, 1 - 0.9)

    @torch.no_grad()
    def step(self) -> None:
        assert self.param_groups[0]["train_mode"]
        for parameter in self.param_groups[0]["params"]:
            z = self.state[parameter].setdefault("z", parameter.clone())
            parameter.lerp_(z.sub_(parameter.grad, alpha=0.05), 0.2)


class Boxed(Tensor):
    """A tensor subclass without storage of its own, as quantised weights and moments are."""

    inner: Tensor

    def __new__(cls, inner: Tensor) -> Boxed:
        made = Tensor._make_wrapper_subclass(cls, inner.shape, dtype=inner.dtype)
        made.inner = inner
        return made

    def __tensor_flatten__(self) -> tuple[list[str], Any]:
        return ["inner"], [self.dtype]

    @staticmethod
    def __tensor_unflatten__(inner: dict[str, Tensor], *_: Any) -> Boxed:
        return Boxed(inner["inner"])

    @classmethod
    def __torch_dispatch__(cls, function: Any, types: Any, arguments: Any = (), options: Any = None) -> Any:
        plain, named = tree_map(lambda one: one.inner if isinstance(one, Boxed) else one, (arguments, options or {}))
        result = function(*plain, **named)
        return Boxed(result) if function in (torch.ops.aten.detach.default, torch.ops.aten.clone.default) else result


class Quantised(Optimizer):
    """Momentum SGD with its momentum in a tensor subclass, a table that must never be zero, and a counter in its
    group."""

    def __init__(self, params: Iterable[Tensor]) -> None:
        super().__init__(params, {"lr": 0.05})

    @torch.no_grad()
    def step(self) -> None:
        for parameter in self.param_groups[0]["params"]:
            if parameter.grad is not None:
                self.param_groups[0]["updates"] = self.param_groups[0].get("updates", 0) + 1
                state = self.state[parameter]
                if not state:
                    state |= {"speed": Boxed(torch.zeros_like(parameter)), "table": torch.tensor([0.5, 2.0])}
                speed = state["speed"].inner.mul_(state["table"][0]).add_(parameter.grad)
                parameter.sub_(speed / state["table"][1], alpha=0.05)
