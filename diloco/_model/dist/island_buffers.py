"""The buffers of an island, put together from what each rank says that it holds. Ranks that hold the same elements may
have different values of them. The first one's count, as under DDP's broadcast. Nothing here communicates."""

from __future__ import annotations

from diloco._model.dist.island_model import Box, Holding, Spec


class IslandBuffers:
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
