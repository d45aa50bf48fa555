"""Which tensors of a model take part, under which names. Pairing between learners is by name, never by position."""

from __future__ import annotations

import hashlib
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field

import torch
from torch import Tensor, nn

from diloco._base.errors import Advised, counted, log_warning, name_list, refused
from diloco._model.dtensor import is_sharded, like, local
from diloco._model.overlap import refuse_overlap

Named = nn.Module | Mapping[str, Tensor] | Iterable[tuple[str, Tensor]]
Given = tuple[str, Tensor, list[str], str]  # to a native learner: name, values, aliases, and a buffer's dtype or ""

# Wrappers that may sit anywhere in a name: torch.compile, activation checkpointing, FSDP1.
_WRAPPERS = ("_orig_mod.", "_checkpoint_wrapped_module.", "_fsdp_wrapped_module.")
_SUPPORTED = (torch.float32, torch.bfloat16, torch.float16, torch.float64, torch.complex64, torch.complex128)
_LESS_PRECISE = {torch.float64: "float32", torch.complex128: "complex64"}


@dataclass
class Parameter:
    """One tensor that is synchronised, with the other names of the same storage."""

    name: str
    tensor: Tensor
    aliases: list[str] = field(default_factory=list)
    working: Tensor | None = None  # the model's parameter, where `tensor` is its master weight
    # What travels: the tensor, of a DTensor what this process holds, of a complex one the real view, (..., 2).
    real: Tensor = field(init=False)

    def __post_init__(self) -> None:
        held = local(self.tensor)
        self.real = torch.view_as_real(held.detach()) if held.is_complex() else held

    @property
    def in_model(self) -> Tensor:
        return self.tensor if self.working is None else self.working

    def given(self) -> Given:
        return self.name, self.real, self.aliases, ""

    def follow(self) -> None:
        """Points `real` at the tensor's memory again, after `p.data = ...` has replaced that."""
        held = local(self.tensor)
        if self.real.data_ptr() != held.data_ptr():
            self.real.data = torch.view_as_real(held.detach()) if held.is_complex() else held.detach()

    def rounded(self, anchor: Tensor) -> Tensor:
        """Returns the float32 `anchor` with only the digits that this parameter holds. Updates count from there."""
        return anchor.to(self.real.dtype).float()

    def as_parameter(self, values: Tensor, *, moves: bool = True) -> Tensor:
        """Converts float32 values of `real` to the parameter's own shape, dtype and sharding."""
        own = (torch.view_as_complex(values) if self.tensor.is_complex() else values).to(self.tensor.dtype)
        return like(own, self.tensor, moves=moves)


def dtype_name(dtype: torch.dtype) -> str:
    return str(dtype).removeprefix("torch.")


def describe_tensor(tensor: Tensor) -> str:
    """Formats a tensor's dtype and shape, as in `float32 (10, 64)`."""
    dtype = dtype_name(tensor.dtype)
    if isinstance(tensor, nn.parameter.UninitializedParameter):
        return f"uninitialised {dtype}"
    return f"{dtype} {tuple(tensor.shape)}"


def travels(tensor: Tensor) -> tuple[list[int], str]:
    """Returns the shape and dtype that the syncer sees of a tensor."""
    if tensor.is_complex():
        return [*tensor.shape, 2], dtype_name(tensor.dtype.to_real())
    return list(tensor.shape), dtype_name(tensor.dtype)


def repeatable(model: Named) -> nn.Module | list[tuple[str, Tensor]]:
    """Returns the model or its named tensors in a form that can be iterated more than once."""
    if isinstance(model, nn.Module):
        return model
    if not isinstance(model, Iterable):
        raise TypeError(f"expected a torch.nn.Module, or its named_parameters(), got {type(model).__name__}")
    return list(model.items() if isinstance(model, Mapping) else model)


def named_tensors(model: Named) -> list[tuple[str, Tensor]]:
    """Lists every name with its tensor. A tied tensor appears once per name."""
    model = repeatable(model)
    if isinstance(model, nn.Module):
        return list(model.named_parameters(remove_duplicate=False))
    for pair in model:
        if not (
            isinstance(pair, tuple) and len(pair) == 2 and isinstance(pair[0], str) and isinstance(pair[1], Tensor)
        ):
            raise TypeError(
                "expected a torch.nn.Module, or its named_parameters(): pairs of name and tensor; "
                f"got an element of type {type(pair).__name__}"
            )
    return model


def without_wrappers(name: str) -> str:
    for wrapper in _WRAPPERS:
        name = name.replace(wrapper, "")
    return name


def clean_names(names: list[str]) -> list[str]:
    """Removes the prefixes that compiling or wrapping a module adds to names, so that all learners agree."""
    cleaned = [without_wrappers(name) for name in names]
    # DDP and DataParallel put everything below "module."; a sub-module that happens to be called so keeps its name.
    while cleaned and all(name.startswith("module.") for name in cleaned):
        cleaned = [name.removeprefix("module.") for name in cleaned]
    collide = len(set(cleaned)) < len(cleaned)
    return names if collide and len(set(names)) == len(names) else cleaned


def cleanly_named(pairs: list[tuple[str, Tensor]]) -> list[tuple[str, Tensor]]:
    return list(zip(clean_names([name for name, _ in pairs]), (tensor for _, tensor in pairs), strict=True))


def collect(model: Named, masters: Mapping[Tensor, Tensor] | None = None) -> list[Parameter]:
    """Lists the trainable tensors in order, with tied ones once, and `masters` in place of those that have one.

    Raises ValueError for one that cannot be synchronised.
    """
    found: dict[object, Parameter] = {}
    for name, tensor in cleanly_named(named_tensors(model)):
        if not tensor.requires_grad:
            continue
        master = (masters or {}).get(tensor, tensor)
        _check_tensor(name, master)
        new = Parameter(name, master, working=None if master is tensor else tensor)
        known = found.setdefault(storage_key(master), new)
        if known.name != name:
            known.aliases.append(name)
    refuse_overlap([(parameter.name, parameter.real) for parameter in found.values()])
    return list(found.values())


Spec = tuple[str, list[int], str, list[str]]  # name, shape, dtype, other names of the same tensor


def specs(model: Named) -> list[Spec]:
    """Returns the trainable tensors as the syncer sees them, tied ones once.

    Values do not matter: the meta device will do.
    """
    pairs = [(name, tensor) for name, tensor in named_tensors(model) if tensor.requires_grad]
    named: dict[object, tuple[Tensor, list[str]]] = {}
    for name, tensor in cleanly_named(pairs):
        key = id(tensor) if tensor.is_meta else storage_key(tensor)
        named.setdefault(key, (tensor, []))[1].append(name)
    return [(names[0], *travels(tensor), names[1:]) for tensor, names in named.values()]


def of_optimizer(model: Named, optimizer: torch.optim.Optimizer, masters: Mapping[Tensor, Tensor]) -> list[Parameter]:
    """Returns the trainable parameters of `model` that belong to `optimizer`, themselves or through their `masters`."""
    pairs = named_tensors(model)
    names = {id(one): name for name, tensor in pairs for one in (tensor, masters.get(tensor, tensor))}
    ours: set[int] = set()
    unknown = []
    for g, group in enumerate(optimizer.param_groups):
        given = group.get("param_names")
        for i, tensor in enumerate(group["params"]):
            ours.add(id(tensor))
            label = names.get(id(tensor)) or (given[i] if given else f"number {i} of group {g}")
            if id(tensor) not in names:
                unknown.append(f"{label}: {describe_tensor(tensor)}")
            elif not (tensor.is_floating_point() or tensor.is_complex()):
                raise ValueError(_cannot_travel(label, tensor, "a floating-point or complex dtype"))
    if unknown:
        raise ValueError(
            Advised(
                f"the optimizer has {counted(len(unknown), 'parameter')} that the model lacks "
                f"({name_list(unknown)}); expected only parameters of the model that was passed. Pass that model, or "
                "make the optimizer from model.parameters() after the model has its final form (compiled, moved, "
                "converted, sharded)",
                ". If these are master weights, pass masters= with the master of each parameter.",
            )
        )
    ours |= {id(tensor) for tensor, master in masters.items() if id(master) in ours}
    chosen = [pair for pair in pairs if id(pair[1]) in ours]
    left = [name for name, tensor in pairs if tensor.requires_grad and id(tensor) not in ours]
    parameters = collect(chosen, masters)
    if not parameters:
        raise ValueError(
            f"nothing to synchronise: none of the optimizer's {len(ours)} parameters requires grad; "
            "unfreeze what is to be trained before wrapping the optimizer"
        )
    if left:
        stay = counted(len(left), "trainable parameter stays", "trainable parameters stay")
        log_warning("parameters-local", "%s local, because this optimizer does not have %s", stay, name_list(left))
    return parameters


def added(model: Named, tensors: Iterable[Tensor], given: Mapping[int, str], known: list[Parameter]) -> list[Parameter]:
    """Returns those of the trainable `tensors` that are not tied to a known one.

    They need a name in the model or, by their id, in `given`. Raises ValueError for one that has none or cannot travel.
    """
    names: dict[object, list[str]] = {}
    for name, tensor in cleanly_named(named_tensors(model)):
        names.setdefault(storage_key(tensor), []).append(name)
    taken = {storage_key(parameter.in_model) for parameter in known}
    found: list[Parameter] = []
    for tensor in tensors:
        key = storage_key(tensor)
        own = names.get(key) or clean_names([given[id(tensor)]] if id(tensor) in given else [])
        if key in taken:
            continue
        if not own:
            text = f"the optimizer has a new parameter ({describe_tensor(tensor)}) that the model lacks"
            raise refused("refused-parameters", f"{text}. Make it a part of the model before you add it")
        _check_tensor(own[0], tensor)
        new = Parameter(own[0], tensor, own[1:])
        refuse_overlap([(parameter.name, parameter.real) for parameter in (*known, *found, new)])
        taken.add(key)
        found.append(new)
    return found


def shard_seed(learner_id: str, seed: int = 0) -> int:
    """Returns a seed that differs between learners and stays the same after a restart.

    Use it for dropout and generated data. To divide a dataset, use `diloco.data.ShareLoader`.
    """
    digest = hashlib.blake2b(f"{seed}:{learner_id}".encode(), digest_size=8).digest()
    return int.from_bytes(digest, "little") >> 1  # torch.manual_seed takes 63 bits without wrapping


def has_plain_storage(tensor: Tensor) -> bool:
    """Returns whether the tensor's elements lie in memory of its own. Those of a wrapper subclass do not."""
    if tensor.layout != torch.strided or tensor.is_nested:
        return False
    try:
        return tensor.numel() == 0 or tensor.untyped_storage().data_ptr() != 0
    except RuntimeError:
        return False


def storage_key(tensor: Tensor) -> object:
    if is_sharded(tensor) or not has_plain_storage(tensor) or tensor.numel() == 0:
        return id(tensor)
    return (tensor.device, tensor.data_ptr(), tensor.dtype, tuple(tensor.shape), tensor.stride())


def _cannot_travel(name: str, tensor: Tensor, expected: str) -> str:
    return (
        f"parameter '{name}' is {describe_tensor(tensor)}; expected {expected}. "
        "Leave it out of the optimizer, or freeze it with requires_grad_(False)."
    )


def _check_tensor(name: str, tensor: Tensor) -> None:
    if isinstance(tensor, nn.parameter.UninitializedParameter):
        raise ValueError(f"parameter '{name}' has no shape yet; run one forward pass before wrapping the optimizer")
    if tensor.is_meta:
        raise ValueError(f"parameter '{name}' is on the meta device and has no values; materialise the model first")
    tensor = local(tensor)  # whether the ranks of a DTensor can be an island: island.py
    if tensor.layout != torch.strided:
        raise ValueError(_cannot_travel(name, tensor, f"a dense tensor, not {tensor.layout}"))
    if not has_plain_storage(tensor):
        raise ValueError(
            Advised(
                f"parameter '{name}' is a {type(tensor).__name__} without plain storage; expected a tensor whose "
                "elements are in its own memory. Freeze it with requires_grad_(False). If a framework has wrapped it, "
                "train without the float8 all-gather and without float8 experts",
                ". If it wraps a plain tensor, you can pass that one as its master weight (masters=)",
            )
        )
    if tensor.dtype not in _SUPPORTED:
        raise ValueError(_cannot_travel(name, tensor, "float32, bfloat16, float16, float64, complex64 or complex128"))
    if any(stride == 0 and size > 1 for size, stride in zip(tensor.shape, tensor.stride(), strict=True)):
        raise ValueError(
            f"parameter '{name}' is an expanded tensor: several of its elements share memory; clone() it first"
        )
    if tensor.is_conj():
        raise ValueError(f"parameter '{name}' is a conjugated view; resolve_conj() it before wrapping the optimizer")
    if tensor.dtype in _LESS_PRECISE:
        dtype = dtype_name(tensor.dtype)
        log_warning(
            "less-precision",
            "parameter '%s' is %s; it is synchronised with %s precision",
            name,
            dtype,
            _LESS_PRECISE[tensor.dtype],
        )
