"""The receiving side of learner recovery (Decoupled DiLoCo, App. E.3): moments from healthy learners, parameter by
parameter, then their schedule. Rank 0 receives them, before its first step."""

from __future__ import annotations

import json
import os
import time
from collections import Counter
from collections.abc import Iterator
from contextlib import ExitStack, closing, suppress
from typing import Any, NamedTuple

from diloco._base.config import variable
from diloco._base.errors import counted
from diloco._base.shard_status import addresses
from diloco._learner.parts.context import LearnerContext
from diloco._learner.recovery.brief import BRIEF, chunk_budget, restored
from diloco._learner.recovery.line import Line, chunks
from diloco._model.state.parcel import as_tensor, joined, pack, unpack
from diloco._model.state.state import RESETS, Moments

Item = tuple[str, list[str], int]  # a parameter, keys of its state, their bytes

_BESIDE_BYTES = 64 << 20  # a parcel may have so many more than its tensors were said to have
_LOOK_AGAIN_S = 0.05
_PROGRESS_S = 10.0


class Donated(NamedTuple):
    donors: tuple[str, ...] = ()
    parameters: int = 0  # whose moments have come
    step: int | None = None  # None if no donor has got as far as its schedule
    trouble: str = ""


def load_from_donors(learner: LearnerContext, patience_s: float, *, with_moments: bool) -> Donated:
    """Loads as much as donors give. All ranks call it together."""
    moments: Moments = {}
    donors: list[str] = []
    for news in _on_all_ranks(learner, patience_s, with_moments=with_moments):
        learner.replica.weights.copies.expect(news.get("masters", ()))
        moments |= learner.replica.state.fitted(news.get("moments", {}))
        if (news.get("moments") or "schedule" in news) and news["learner"] not in donors:
            donors.append(news["learner"])
    learner.replica.state.load_moments(moments)
    learner.join(0.0)  # the versions that have come meanwhile
    if "schedule" not in news:
        return Donated(tuple(donors), len(moments), trouble=news["trouble"])
    if news["schedule"]["step"] > 0 and with_moments and (shortfall := learner.replica.state.shortfall(moments)):
        learner.session.warn("state-not-restored", shortfall)
    learner.replica.state.load_schedule(news["schedule"])
    return Donated(tuple(donors), len(moments), news["schedule"]["step"])


def _on_all_ranks(learner: LearnerContext, patience_s: float, *, with_moments: bool) -> Iterator[dict[str, Any]]:
    """Yields what rank 0 receives, because replicas must have the same moments to the bit."""
    island = learner.session.ranks.island
    if island is None or island.rank == 0:
        for news in Donations(learner, patience_s, with_moments=with_moments):
            if island is not None:
                island.broadcast(as_tensor(pack(news)))
            yield news
        return
    while True:
        yield (news := unpack(island.broadcast(None).numpy().tobytes()))
        if "moments" not in news:
            return


def all_are_far(learner: LearnerContext, patience_s: float) -> bool:
    """Whether there are donors, and none of them is at this learner's site."""
    if variable("DILOCO_SITE") and learner.session.has_global_weights():
        with suppress(ConnectionError):
            line, offers = _connect(learner, patience_s)
            line.close()
            return bool(offers) and all(_is_far(learner, one) for one in offers if not one["unfit"])
    return False


def _is_far(learner: LearnerContext, donor: dict[str, Any]) -> bool:
    sites = {name.rpartition(".")[0] for name in (learner.session.learner_id, donor["learner"])}
    return bool(variable("DILOCO_SITE")) and len(sites) > 1


def _connect(learner: LearnerContext, patience_s: float) -> tuple[Line, list[dict[str, Any]]]:
    line = Line(addresses(learner.session.syncer)[0], patience_s, learner.session.keys)
    return line, json.loads(line.donors_for(learner.session.native.incarnation()))


class Donations:
    """Gives {"learner", "moments"} whenever parameters are complete and verified, and last {"learner", "schedule"}; or,
    when no donor is left, {"trouble"}. All moments of one parameter come from one donor."""

    def __init__(self, learner: LearnerContext, patience_s: float, *, with_moments: bool = True) -> None:
        self._learner, self._state, self._patience_s = learner, learner.replica.state, patience_s
        names = {parameter.name for parameter in self._state.parameters} | self._state.foreign
        self._missing = names if self._state.optimizer and with_moments else set()
        self._failed: dict[int, tuple[int, int]] = {}  # by incarnation: how things stood when it was asked
        self._trouble: dict[str, str] = {}  # by learner
        self._at_first = self._standing()

    def __iter__(self) -> Iterator[dict[str, Any]]:
        if self._learner.session.native.stats()["state"] == "connecting":
            yield {"trouble": f"no syncer at {self._learner.session.syncer}"}
            return
        while donor := self._next_donor():
            name = donor["learner"]
            self._failed[donor["incarnation"]] = self._standing()
            try:
                with ExitStack() as stack:
                    lines = [
                        stack.enter_context(closing(_connect(self._learner, self._patience_s)[0]))
                        for _ in range(donor["parts"])
                    ]
                    yield from self._receive(donor, lines)
                return
            except Exception as error:  # lost, silent, or whatever a peer's bytes make of the checks
                self._trouble[name] = str(error)
                left = counted(len(self._missing), "parameter")
                self._learner.session.warn("donor-failed", f"donor '{name}' failed with {left} left: {error}")
        trouble = "; ".join(f"'{name}': {why}" for name, why in self._trouble.items())
        yield {"trouble": trouble or "no other learner is training"}

    def _standing(self) -> tuple[int, int]:
        """Who has failed gets another turn in a new session, where it may have been the syncer's fault."""
        stats = self._learner.session.native.stats()
        return stats["epoch"], stats["reconnects"]

    def _next_donor(self) -> dict[str, Any] | None:
        """The fit one that has trained longest, if possible at this site. Waits for unfit ones, and for all to be back
        after a lost syncer."""
        deadline = time.monotonic() + self._patience_s
        while time.monotonic() < deadline:
            try:
                line, offers = _connect(self._learner, self._patience_s)
                line.close()
            except ConnectionError as error:
                self._trouble["the syncer"] = str(error)
            else:
                offers = [one for one in offers if self._failed.get(one["incarnation"]) != self._standing()]
                self._trouble |= {one["learner"]: one["unfit"] for one in offers}
                fit = [one for one in offers if not one["unfit"]]
                if fit or (not offers and self._standing() == self._at_first):
                    return max(fit, key=lambda one: (not _is_far(self._learner, one), one["steps"]), default=None)
            time.sleep(_LOOK_AGAIN_S)
        return None

    def _receive(self, donor: dict[str, Any], lines: list[Line]) -> Iterator[dict[str, Any]]:
        indices = [self._read(donor, lines[:1], "index")]
        self._state.check_outline(indices[0]["outline"])
        if indices[0]["outline"].get("pipeline"):  # each stage knows its own parameters
            indices = self._read_parts(donor, lines, "index")
        if indices[0].get("whole"):  # replicas that split the work: the first part has all the state
            lines = lines[:1]
        masters = [str(name) for index in indices for name in index["outline"].get("masters", ())]
        once = {(item[0], *item[1]): item for index in indices for item in index["items"]}
        items: list[Item] = [item for item in once.values() if item[0] in self._missing]
        memory = os.sysconf("SC_PAGE_SIZE") * os.sysconf("SC_PHYS_PAGES")
        if any(size > memory // 4 for _, _, size in items):
            raise ValueError("one tensor of its optimizer state is more than a quarter of this machine's memory")
        left = Counter(name for name, _, _ in items)
        begun: Moments = {}
        resets: dict[str, int | None] = {}
        far = _is_far(self._learner, donor)
        budget = chunk_budget(self._learner.session.native.largest_fragment(), brief=far)
        for batch in self._with_progress(_batches(items, budget)):
            request = BRIEF * far + json.dumps([(name, keys) for name, keys, _ in batch])
            answers = self._read(donor, lines, request, sum(size for _, _, size in batch))
            for (name, keys, _), values in zip(batch, answers, strict=True):
                # An old first moment over a fresh second one would make huge steps.
                if resets.setdefault(name, values.get(RESETS)) != values.get(RESETS):
                    raise ValueError(f"its optimizer state was reset while it gave that of '{name}'")
                begun.setdefault(name, {}).update({key: values[key] for key in keys})
                left[name] -= 1
            complete = {name: begun.pop(name) for name in list(begun) if left[name] == 0}
            self._state.check(complete)
            self._missing -= complete.keys()
            yield {"learner": donor["learner"], "moments": complete, "masters": masters}
        schedule = self._read(donor, lines[:1], "schedule")
        if self._state.shared.keys() - schedule["shared"].keys():
            raise ValueError("it does not give what it said it shares")
        yield {"learner": donor["learner"], "schedule": schedule | {"step": max(0, int(schedule["step"]))}}

    def _read(self, donor: dict[str, Any], lines: list[Line], name: str, size: int = 0) -> Any:
        return joined(self._read_parts(donor, lines, name, size))

    def _read_parts(self, donor: dict[str, Any], lines: list[Line], name: str, size: int = 0) -> list[Any]:
        """The ranks of an island are asked together, so that they answer at one step."""
        for part, line in enumerate(lines):
            line.ask(donor["incarnation"], part, name)
        parts = []
        for line in lines:
            parcel = bytearray()
            for chunk in chunks(line, self._patience_s):
                parcel += chunk
                if len(parcel) > size + _BESIDE_BYTES:
                    raise ValueError(f"it sends more than the {size} bytes that it announced")
            part = unpack(bytes(parcel))
            parts.append(restored(part, size) if name.startswith(BRIEF) else part)
        return parts

    def _with_progress(self, batches: list[list[Item]]) -> Iterator[list[Item]]:
        began = said = time.monotonic()
        for done, batch in enumerate(batches, 1):
            yield batch
            if (now := time.monotonic()) >= said + _PROGRESS_S:
                said, rest_s = now, (now - began) * (len(batches) / done - 1)
                self._learner.session.warn(
                    "state-arriving",
                    f"optimizer state: received {done} of {len(batches)} chunks, about {rest_s:.0f} s left",
                )


def _batches(items: list[Item], budget: int) -> list[list[Item]]:
    """In order, each of at most `budget` bytes or of one item."""
    batches: list[list[Item]] = []
    room = -1
    for item in items:
        if item[2] > room:
            batches.append([])
            room = budget
        batches[-1].append(item)
        room -= item[2]
    return batches
