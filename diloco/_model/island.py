"""Islands: several processes that train one copy of a model together and are one learner. Each holds some of the
elements of every parameter; ranks that hold the same are replicas, and the first of them exchanges for the others.

  DDP                       everything on every rank: rank 0 exchanges, or each rank some rows (dist/split.py)
  FSDP2, tensor parallel    DTensors with shards: every rank exchanges its own
  HSDP                      the first replica of every shard exchanges
  pipeline stages           each stage has tensors of its own, spread over its ranks in any of these ways
"""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import asdict, dataclass
from typing import Any, Literal, TypeAlias

import torch
import torch.distributed as dist
from torch.distributed import ProcessGroup

from diloco._base.errors import Advised, log_warning, name_list
from diloco._model.dist.groups import Group, group_of
from diloco._model.dist.island_model import Box, Copy, Holding, IslandModel, Spec, collision
from diloco._model.dist.parallelism import box_of, real_box_of, refuse_fsdp1, stage_indices
from diloco._model.dist.rendezvous import Meeting, gather
from diloco._model.dist.replicas import ReplicaCheck, describe
from diloco._model.dist.split import Split, split_work
from diloco._model.dtensor import is_sharded
from diloco._model.native import _C
from diloco._model.parameters import Given, Named, Parameter, dtype_name, travels
from diloco._model.values.buffers import Buffer

# A group of ranks; None: the default group, if there is one; False: this process alone.
Ranks: TypeAlias = Group | Literal[False] | None


@dataclass(frozen=True)
class Island:
    """Describes this rank's place in its island. All ranks call the methods that communicate together."""

    rank: int
    ranks: int
    native: _C.Island
    learner_id: str  # rank 0's
    talk: ProcessGroup  # for what is said in Python, between two steps
    model: IslandModel
    foreign: list[Spec]  # tensors of other pipeline stages
    replicas: ReplicaCheck
    split: Split | None  # if the replicas split the work
    buffers: list[Buffer]  # of this rank's, those that are synchronised
    foreign_buffers: list[Spec]
    holders: list[int]  # the ranks that are no replicas of earlier ones
    places: dict[str, tuple[Box, tuple[int, ...]]]  # what this rank has of each tensor, and its whole shape

    def placeholders(self) -> list[Given]:
        """Returns empty tensors for those of other stages. The native learner gets them after this rank's own."""
        return [
            (spec.name, torch.empty(0, dtype=getattr(torch, spec.dtype), device="cpu"), list(spec.aliases), "")
            for spec in self.foreign
        ] + [
            (spec.name, torch.empty(0, dtype=torch.float32, device="cpu"), list(spec.aliases), spec.dtype)
            for spec in self.foreign_buffers
        ]

    def joined(self) -> None:
        """Takes the present weights as the start from which the replicas' drift is measured."""
        with all_come("make their learner"):
            self.replicas.differing()

    def before_boundary(self) -> None:
        self.replicas.before_boundary()

    def after_boundary(self) -> None:
        """Raises ValueError, on all ranks at the same step, if replicas have drifted apart."""
        with all_come("step"):
            self.replicas.after_boundary()

    def from_leader(self, value: Any) -> Any:
        """Returns rank 0's value on all ranks, as gather() gives it."""
        return self.gather(value if self.rank == 0 else None)[0]

    def gather(self, value: Any) -> list[Any]:
        """Returns the values of all ranks. They travel as JSON, so tuples arrive as lists."""
        with all_come("save and load its state"):
            return gather(self.talk, value)

    def tokens_of(self, own: int) -> int:
        """Adds up the tokens of all ranks. Pipeline stages see the same batch, and count once."""
        by_stage: Counter[int] = Counter()
        for stage, tokens in zip(self.model.stage_of, self.gather(own), strict=True):
            by_stage[stage] += tokens
        return max(by_stage.values())

    def of_all_stages(self, own: dict[str, torch.Tensor]) -> dict[str, torch.Tensor]:
        """Gathers the unsharded CPU tensors of all pipeline stages."""
        if self.model.stages == 1:
            return own
        told = self.gather([(name, t.shape, dtype_name(t.dtype)) for name, t in own.items()])
        found, options = {}, dist.BroadcastOptions()
        for stage in range(self.model.stages):
            options.rootRank = root = self.model.stage_of.index(stage)
            for name, shape, dtype in told[root]:
                mine = self.rank == root
                tensor = (
                    own[name].contiguous() if mine else torch.empty(shape, dtype=getattr(torch, dtype), device="cpu")
                )
                with all_come("save its state"):
                    self.talk.broadcast([tensor.reshape(-1).view(torch.uint8)], options).wait()
                found[name] = tensor
        return found

    def broadcast(self, data: torch.Tensor | None) -> torch.Tensor:
        """Returns rank 0's flat CPU tensor of bytes on all ranks."""
        size = self.from_leader(None if data is None else len(data))
        data = torch.empty(size, dtype=torch.uint8, device="cpu") if data is None else data
        with all_come("recover"):
            self.talk.broadcast([data]).wait()
        return data


@contextmanager
def all_come(what: str) -> Iterator[None]:
    """Turns torch's error about a rank that has ended or is late into a ConnectionError."""
    try:
        yield
    except RuntimeError as error:
        # The words of csrc/diloco/torch/process_group.cpp, since either side may be the first to notice.
        reason = re.sub(r"^\[.*?\] |(\. |\n).*", "", str(error), flags=re.DOTALL)
        raise ConnectionError(
            f"a rank of the group has ended or is late ({reason}). Expected all ranks to {what} together, within the "
            "process group's timeout; end all ranks, start them again and resume from a checkpoint"
        ) from error


def _group(ranks: Ranks) -> ProcessGroup | None:
    """Returns the island's process group, or None if this process is a learner by itself."""
    if ranks is False or (ranks is None and not dist.is_initialized()):
        return None
    group = group_of("island", ranks, "None or False")
    return group if dist.get_world_size(group) > 1 else None


def make_island(
    ranks: Ranks,
    model: Named,
    parameters: list[Parameter],
    buffers: list[Buffer],
    learner_id: str,
    settings: dict[str, str],
    *,
    split_replicas: bool | None,
    splitting_pays: Callable[[int], bool],
    device_buffer_bytes: int,
) -> Island | None:
    """Forms the island, or returns None for a single process.

    All ranks call it together. They raise ValueError with the first difference if they disagree on the model or the
    settings, or if a parameter cannot be taken apart. They raise ConnectionError if one does not come.
    """
    group = _group(ranks)
    if group is None:
        for parameter in parameters:
            if is_sharded(parameter.tensor) and parameter.tensor.device_mesh.size() > 1:  # type: ignore[attr-defined]
                raise ValueError(
                    Advised(
                        f"parameter '{parameter.name}' is a DTensor; expected torch.distributed with all its ranks. "
                        "Start the script under torchrun",
                        ", and do not pass island=False",
                    )
                )
        return None
    with all_come("make their learner"):
        meeting = Meeting(group)
        talk = meeting.group("talk", range(meeting.size))
        settings = settings | {"split_replicas": str(split_replicas)}
        everybody = gather(
            talk, {"learner_id": learner_id, "settings": settings} | _describe(model, parameters, buffers)
        )
        _check_agreement(everybody)
        layout = IslandModel([Holding.from_json(sent["holding"]) for sent in everybody])
        replicas = ReplicaCheck(talk, layout.copies(), parameters)
        learner_id, differing = everybody[0]["learner_id"], replicas.differing()
        _check_differences(differing, layout, learner_id)
        held = IslandBuffers([Holding.from_json(sent["buffers"]) for sent in everybody], layout.stage_of)
        if held.unequal:
            log_warning(
                "buffers-local",
                "[%s] buffers stay local, because the ranks do not have them in one shape and dtype: %s. The export "
                "lacks them",
                learner_id,
                name_list(held.unequal),
            )
        by_name = {buffer.name: buffer for buffer in buffers}
        buffers = [by_name[spec.name] for spec in held.specs if spec.name in by_name]
        split = None
        if split_replicas is None and layout.stages == 1 and not layout.has_shards():
            split_replicas = gather(talk, talk.rank() == 0 and splitting_pays(talk.size()))[0]
        if split_replicas:
            apart = "they begin with different values" if differing else ""
            apart = apart or ("they hold different parts of the model" if len(set(held.boxes)) > 1 else "")
            mirrors = [buffer.mirror for buffer in buffers]
            split = _split_or_warn(
                apart or split_work(group, talk, layout, parameters, mirrors, device_buffer_bytes), learner_id
            )
        own = {parameter.name for parameter in parameters}
        foreign = [spec for spec in layout.specs if spec.name not in own]
        others = [spec for spec in held.specs if spec.name not in by_name]
        names = (
            [one.name for one in parameters] + [one.name for one in buffers] + [one.name for one in foreign + others]
        )
        specs, rank = layout.specs + held.specs, meeting.rank
        boxes = [first + second for first, second in zip(layout.boxes, held.boxes, strict=True)]
        native = _native(meeting, layout, specs, boxes, names, split)
    holders = sorted(set(map(boxes.index, boxes)))
    places = {spec.name: (box, spec.shape) for spec, box in zip(specs, boxes[rank], strict=True) if box}
    return Island(
        rank, meeting.size, native, learner_id, talk, layout, foreign, replicas, split, buffers, others, holders, places
    )


def _describe(model: Named, parameters: list[Parameter], buffers: list[Buffer]) -> dict[str, Any]:
    """Returns what a rank tells the others of itself. A fault is told, too, or they would wait for this rank."""
    try:
        refuse_fsdp1(model, parameters)
        boxes = [real_box_of(parameter) for parameter in parameters]
        held = _holding_of(buffers)
    except ValueError as error:
        return {"fault": str(error)}
    specs = []
    for parameter in parameters:
        shape, dtype = travels(parameter.tensor)
        specs.append(Spec(parameter.name, tuple(shape), dtype, tuple(parameter.aliases)))
    return {"holding": asdict(Holding(tuple(specs), tuple(boxes), stage_indices(parameters))), "buffers": asdict(held)}


def _holding_of(buffers: list[Buffer]) -> Holding:
    specs, boxes = [], []
    for buffer in buffers:
        last = tuple(buffer.mirror.shape[buffer.tensor.dim() :])  # the dimension that its travelling form adds
        offset, shape = box_of(Parameter(buffer.name, buffer.tensor))
        specs.append(Spec(buffer.name, (*buffer.tensor.shape, *last), dtype_name(buffer.dtype), tuple(buffer.aliases)))
        boxes.append((offset + (0,) * len(last), shape + last))
    return Holding(tuple(specs), tuple(boxes), ())


def _check_agreement(everybody: list[dict[str, Any]]) -> None:
    for rank, other in enumerate(everybody):
        if "fault" in other:
            raise ValueError(f"rank {rank}: {other['fault']}")
    first = everybody[0]["settings"]
    for rank, other in enumerate(sent["settings"] for sent in everybody):
        for name in sorted(first.keys() | other.keys()):
            if first.get(name) != other.get(name):
                raise ValueError(
                    f"the ranks of this island disagree on setting '{name}': rank 0 has {first.get(name, 'none')}, "
                    f"rank {rank} has {other.get(name, 'none')}; give all ranks the same"
                )


def _check_differences(copies: list[Copy], layout: IslandModel, learner_id: str) -> None:
    """Warns of replicas that differ, and raises ValueError if they are in different stages.

    Two stages may share a name if the tensor is tied. One that differs between them is two tensors.
    """
    if between := [copy for copy in copies if layout.spans_stages(copy)]:
        ranks = between[0].ranks
        other = next(rank for rank in ranks if layout.stage_of[rank] != layout.stage_of[ranks[0]])
        raise collision(list(dict.fromkeys(copy.name for copy in between)), ranks[0], other)
    if copies:
        text = Advised(
            "[%s] %s, which the run's weights will replace", ". If each rank is a worker of its own, pass island=False"
        )
        log_warning("replicas-differ", text, learner_id, describe(copies))


def _split_or_warn(split: Split | str, learner_id: str) -> Split | None:
    if isinstance(split, Split):
        return split
    log_warning(
        "replicas-not-split",
        "[%s] split_replicas has no effect, and every rank keeps host memory for all that it holds. Expected equal "
        "copies of the whole model on the ranks of one host, but %s",
        learner_id,
        split,
    )
    return None


def _native(
    meeting: Meeting,
    layout: IslandModel,
    specs: list[Spec],
    held: list[tuple[Box | None, ...]],
    names: list[str],
    split: Split | None,
) -> _C.Island:
    """Makes the native island. `names` are those of the tensors that this rank's native learner is given."""
    kinds = list(dict.fromkeys(held))  # in rank order
    part_of = list(range(meeting.size)) if split else [kinds.index(boxes) for boxes in held]
    part, parts = part_of[meeting.rank], len(set(part_of))
    replicas = [rank for rank in range(meeting.size) if part_of[rank] == part]
    index = {name: number for number, name in enumerate(names)}
    return _C.Island(
        plan=meeting.group("plan", range(meeting.size)),
        replicas=meeting.group(f"part {part}", replicas) if len(replicas) > 1 else None,
        any_replicas=parts < meeting.size,
        part=part,
        parts=parts,
        replica=replicas[0] != meeting.rank,
        stage=layout.stage_of[meeting.rank],
        stages=layout.stages,
        order=[index[spec.name] for spec in specs],
        shapes=[spec.shape for spec in specs],
        held=split.boxes if split else kinds[part] if parts > 1 else (),
        split=split.native if split else None,
    )


class IslandBuffers:
    """Puts the buffers of an island together from what each rank says that it holds. It does not communicate.

    Ranks that hold the same elements may have different values of them. The first one's count, as under DDP.
    """

    def __init__(self, holdings: list[Holding], stage_of: list[int]) -> None:
        held = [dict(zip(holding.specs, holding.boxes, strict=True)) for holding in holdings]
        forms: dict[str, dict[Spec, None]] = {}
        for spec in (spec for own in held for spec in own):
            forms.setdefault(spec.name, {})[spec] = None
        self.specs: list[Spec] = []
        self.unequal: list[str] = []  # in shape or dtype, or missing on some ranks of a stage
        for name, (spec, *others) in forms.items():
            firsts = (held[stage_of.index(stage)] for stage in stage_of)
            if others or any((spec in own) != (spec in first) for own, first in zip(held, firsts, strict=True)):
                self.unequal.append(name)
            else:
                self.specs.append(spec)
        self.boxes: list[tuple[Box | None, ...]] = [tuple(own.get(spec) for spec in self.specs) for own in held]
