"""The model of an island, put together from what each rank says that it holds.

Ranks that have the same names are one pipeline stage, and an island without a pipeline has one stage. Within a stage a
rank holds a box of every tensor: all of it under DDP, a shard under FSDP2. Nothing here communicates.
"""

from __future__ import annotations

from dataclasses import dataclass
from itertools import combinations
from typing import Any, NamedTuple, TypeAlias

from diloco._base.errors import name_list

Box: TypeAlias = tuple[tuple[int, ...], tuple[int, ...]]  # offset and shape of what a rank holds

_MOST_TIED = 2  # names that two stages may share: the weight and the bias of a tied embedding
KEEP_NAMES = (
    "Let every stage keep the names that its tensors have in the whole model: delete the other stages' layers from an "
    "nn.ModuleDict, or pass pairs of name and tensor in place of the model"
)


class Spec(NamedTuple):
    """A tensor as the syncer sees it."""

    name: str
    shape: tuple[int, ...]
    dtype: str
    aliases: tuple[str, ...]

    def __str__(self) -> str:
        return f"'{self.name}' ({self.dtype} {self.shape})"


@dataclass(frozen=True)
class Holding:
    """Describes the tensors that one rank holds, and its part of each."""

    specs: tuple[Spec, ...]
    boxes: tuple[Box, ...]
    stage_indices: tuple[int, ...]  # of its PipelineStage objects, if it uses torch's

    @classmethod
    def from_json(cls, sent: dict[str, Any]) -> Holding:
        return cls(
            tuple(Spec(name, tuple(shape), dtype, tuple(aliases)) for name, shape, dtype, aliases in sent["specs"]),
            tuple((tuple(offset), tuple(shape)) for offset, shape in sent["boxes"]),
            tuple(sent["stage_indices"]),
        )

    def names(self) -> frozenset[str]:
        return frozenset(spec.name for spec in self.specs)


class Copy(NamedTuple):
    """Elements that several ranks hold, and must keep equal."""

    name: str
    ranks: tuple[int, ...]


class IslandModel:
    """Combines the ranks' holdings. Raises ValueError with the first difference if they are not one model."""

    def __init__(self, holdings: list[Holding]) -> None:
        names = [holding.names() for holding in holdings]
        kinds = list(dict.fromkeys(names))
        self.stage_of = [kinds.index(own) for own in names]  # by rank
        self.stages = len(kinds)
        firsts = [self.stage_of.index(stage) for stage in range(self.stages)]
        for rank, stage in enumerate(self.stage_of):
            _check_same_stage(holdings, firsts[stage], rank)
        for first, other in combinations(firsts, 2):
            _check_two_stages(holdings, first, other)
        by_name = {spec.name: spec for rank in reversed(firsts) for spec in holdings[rank].specs}
        self.specs = [by_name[name] for name in dict.fromkeys(s.name for r in firsts for s in holdings[r].specs)]
        self.boxes = [self._in_order(holding) for holding in holdings]  # by rank; None: of another stage

    def _in_order(self, holding: Holding) -> tuple[Box | None, ...]:
        own = {spec.name: box for spec, box in zip(holding.specs, holding.boxes, strict=True)}
        return tuple(own.get(spec.name) for spec in self.specs)

    def copies(self) -> list[Copy]:
        holders: dict[tuple[str, Box], list[int]] = {}
        for rank, boxes in enumerate(self.boxes):
            for spec, box in zip(self.specs, boxes, strict=True):
                if box is not None and 0 not in box[1]:
                    holders.setdefault((spec.name, box), []).append(rank)
        return [Copy(name, tuple(ranks)) for (name, _), ranks in holders.items() if len(ranks) > 1]

    def has_shards(self) -> bool:
        pairs = (pair for boxes in self.boxes for pair in zip(self.specs, boxes, strict=True))
        return any(box is not None and box[1] != spec.shape for spec, box in pairs)

    def spans_stages(self, copy: Copy) -> bool:
        return len({self.stage_of[rank] for rank in copy.ranks}) > 1


def collision(names: list[str], first: int, other: int) -> ValueError:
    return ValueError(
        f"the pipeline stages on ranks {first} and {other} both have {name_list(names)}; expected a name of its own "
        f"for every tensor of the model. {KEEP_NAMES}"
    )


def _check_same_stage(holdings: list[Holding], first: int, other: int) -> None:
    mine, theirs = holdings[first], holdings[other]
    if mine.stage_indices and theirs.stage_indices and mine.stage_indices != theirs.stage_indices:
        raise collision([spec.name for spec in mine.specs], first, other)
    if [spec[:3] for spec in mine.specs] != [spec[:3] for spec in theirs.specs]:
        raise _disagreement(holdings, first, other)


def _check_two_stages(holdings: list[Holding], first: int, other: int) -> None:
    mine, theirs = holdings[first], holdings[other]
    by_name = {spec.name: spec for spec in theirs.specs}
    shared = [spec for spec in mine.specs if spec.name in by_name]
    tied = len(shared) <= _MOST_TIED and all(spec[:3] == by_name[spec.name][:3] for spec in shared)
    if tied and len(shared) < min(len(mine.specs), len(theirs.specs)):
        return
    if mine.stage_indices != theirs.stage_indices:
        raise collision([spec.name for spec in shared], first, other)
    raise _disagreement(holdings, first, other)


def _disagreement(holdings: list[Holding], first: int, other: int) -> ValueError:
    mine, theirs = holdings[first].specs, holdings[other].specs
    found = f"rank {first} synchronises {len(mine)} parameters, rank {other} {len(theirs)}"
    for one, another in zip(mine, theirs, strict=False):
        if one[:3] != another[:3]:
            found = f"rank {first} has {one} where rank {other} has {another}"
            break
    others = holdings[other].names()
    shared = name_list(spec.name for spec in mine if spec.name in others)
    return ValueError(
        f"the ranks of this island disagree on the model: {found}; build the same model on all ranks. If they are "
        f"pipeline stages, the names {shared} collide. {KEEP_NAMES}"
    )
