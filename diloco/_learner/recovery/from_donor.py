"""Receives moments from healthy learners, and then their schedule (Decoupled DiLoCo, App. E.3).

Moments are several times as large as the model, and fresh ones cost little. So a far donor gives only its schedule.
"""

from __future__ import annotations

import json
import os
import time
from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import closing, suppress
from functools import partial
from typing import Any, NamedTuple

from diloco._base.config import launched
from diloco._base.display.waiting import WaitLine
from diloco._base.errors import counted, logger
from diloco._base.interruptible import interruptible
from diloco._base.launch import this_launch
from diloco._base.patience import PACES, PAUSE_S, RECOVERY_S, Patience
from diloco._base.rank_reports import Event, report
from diloco._base.shard_status import addresses
from diloco._checkpoint.client import Client, Request
from diloco._learner.parts.session import Session
from diloco._learner.recovery.donor import chunk_budget
from diloco._learner.recovery.plan import Need
from diloco._model.island import Island
from diloco._model.state.serialise import as_tensor, joined, pack, unpack
from diloco._model.state.state import RESETS, Moments, State

Item = tuple[str, list[str], int]  # a parameter, keys of its state, their bytes

_BESIDE_BYTES = 64 << 20  # An answer may exceed the announced size of its tensors by this much.
_FEWEST_ANSWERS = 4  # for the moments of a large learner
_LOOK_AGAIN_S, _LONGEST_LOOK_S = 0.05, 1.0
_HEARTBEAT_S = 1.0


class Donated(NamedTuple):
    """What donors have given."""

    donors: tuple[str, ...] = ()
    parameters: int = 0  # the number of parameters whose moments have arrived
    step: int | None = None  # It is None if no donor has sent its schedule, which comes last.
    trouble: str = ""


def load_from_donors(
    session: Session, state: State, patience_s: float | None, adopt: Callable[[], object], need: Need
) -> Donated:
    """Loads as much as donors give. All ranks call it together.

    They `adopt` new versions meanwhile, because a learner that misses a delta must download that fragment again.
    """
    moments: Moments = {}
    donors: list[str] = []
    donations = Donations(session, state, patience_s, adopt, need)
    for news in _on_all_ranks(session.ranks.island, donations, adopt):
        state.copies.expect(news.get("masters", ()))
        moments |= state.fitted(news.get("moments", {}))
        if (news.get("moments") or "schedule" in news) and news["learner"] not in donors:
            donors.append(news["learner"])
    state.load_moments(moments)
    if "schedule" not in news:
        return Donated(tuple(donors), len(moments), trouble=news["trouble"])
    if need is not Need.SCHEDULE and news["is_far"]:
        news["schedule"]["counters"] = {}  # They would correct the bias of moments that this learner does not have.
        logger.info("[%s] does not wait for the moments of the far donor '%s'", session.learner_id, news["learner"])
    elif news["schedule"]["step"] > 0 and need is not Need.SCHEDULE and (shortfall := state.shortfall(moments)):
        session.warn("state-not-restored", shortfall)
    state.load_schedule(news["schedule"])
    return Donated(tuple(donors), len(moments), news["schedule"]["step"])


def _on_all_ranks(island: Island | None, donations: Donations, adopt: Callable[[], object]) -> Iterator[dict[str, Any]]:
    """Yields what rank 0 receives, because replicas must have the same moments to the bit."""
    if island is None or island.rank == 0:
        for news in donations:
            if island is not None:
                island.broadcast(as_tensor(pack(news)))
            yield news
        return
    while True:
        while (news := unpack(island.broadcast(None).numpy().tobytes())) is None:
            adopt()
        yield news
        if "moments" not in news:
            return


def all_are_far(session: Session, patience_s: float) -> bool:
    """Returns whether there are donors, and none of them would give its moments."""
    if session.has_global_weights():
        with suppress(ConnectionError), closing(_connect(session, patience_s)) as client:
            offers = _offers(client)
            return bool(offers) and all(_is_far(session, one) for one in offers if not one["unfit"])
    return False


def _is_far(session: Session, donor: dict[str, Any]) -> bool:
    """Returns whether its moments would cross a slow link. They pass the syncer, also within a joined site."""
    has_joined_site = bool(this_launch().site) and "." in session.learner_id + donor["learner"]
    return has_joined_site or donor["slow"]


def _connect(session: Session, patience_s: float, while_waiting: Callable[[], None] = lambda: None) -> Client:
    connect = partial(Client, addresses(session.syncer)[0], session.keys, patience_s, session.native.incarnation())
    return interruptible(partial(connect, while_waiting))


def _offers(client: Client, *, with_starting: bool = False) -> list[dict[str, Any]]:
    return list(json.loads(client.read("donors/expected" if with_starting else "donors")))


class Donations:
    """Yields what rank 0 receives from donors.

    It yields {"learner", "moments"} whenever parameters are complete and verified. The last item is
    {"learner", "schedule", "is_far"}, or {"trouble"} if no donor is left. All moments of one parameter come from one
    donor.
    """

    def __init__(
        self, session: Session, state: State, patience_s: float | None, adopt: Callable[[], object], need: Need
    ) -> None:
        self._session, self._state, self._patience_s, self._adopt = session, state, patience_s or RECOVERY_S, adopt
        names = {parameter.name for parameter in self._state.parameters} | self._state.foreign
        self._missing = names if self._state.optimizer and need is not Need.SCHEDULE else set()
        self._failed: dict[int, tuple[int, int]] = {}  # by donor's incarnation, the _session_id() in which it was tried
        self._trouble: dict[str, str] = {}  # by learner
        self._first_session = self._session_id()
        # A launched learner waits longer for a silent donor. The launcher would end one that hangs, so one that stays
        # connected is only evaluating or writing a checkpoint.
        self._is_patient = launched() and patience_s is None
        self._all_will_step = self._is_patient and state.donors_will_step
        self._awaits_starting = self._all_will_step and need is Need.ANY_STATE
        self._line = WaitLine("a donor's optimizer state", lambda text: session.warn("state-arriving", text))
        self._received = self._expected = 0  # bytes of moments
        self._heartbeat_due_at = time.monotonic() + _HEARTBEAT_S
        self._clients: list[Client] = []

    def __iter__(self) -> Iterator[dict[str, Any]]:
        try:
            yield from self._from_each_donor()
        finally:
            self._disconnect()

    def _from_each_donor(self) -> Iterator[dict[str, Any]]:
        if self._session.native.stats()["state"] == "connecting":
            yield {"trouble": f"no syncer at {self._session.syncer}"}
            return
        while donor := self._next_donor():
            name = donor["learner"]
            self._failed[donor["incarnation"]] = self._session_id()
            try:
                yield from self._receive(donor)
                return
            except Exception as error:  # The donor is gone or silent, or has sent something invalid.
                self._disconnect()
                self._trouble[name] = str(error)
                left = counted(len(self._missing), "parameter")
                self._session.warn("donor-failed", f"donor '{name}' failed with {left} left: {error}")
        trouble = "; ".join(f"'{name}': {why}" for name, why in self._trouble.items())
        yield {"trouble": trouble or "no other learner is training"}

    def _connected(self, count: int) -> list[Client]:
        """Returns so many connections to the syncer. They are kept, because a new one costs four round trips."""
        while len(self._clients) < count:
            self._clients.append(_connect(self._session, self._patience_s, self._while_waiting))
        return self._clients[:count]

    def _disconnect(self) -> None:
        while self._clients:
            self._clients.pop().close()

    def _while_waiting(self) -> None:
        """Shows the wait, adopts, and keeps the other ranks from running into their process group's timeout."""
        self._line.show(self._received, self._expected)
        if time.monotonic() >= self._heartbeat_due_at:
            self._heartbeat_due_at = time.monotonic() + _HEARTBEAT_S
            report(Event.WAITS)
            if island := self._session.ranks.island:
                island.broadcast(as_tensor(pack(None)))
            self._adopt()

    def _pace_s(self, donor: dict[str, Any]) -> float:
        """Returns the time that the donor may need until its next step."""
        steps, step_s = int(donor["steps"]), float(donor["step_s"])
        if not steps:
            return PAUSE_S  # It may have to download the weights, read its state, skip data and compile.
        pause_s = PAUSE_S / PACES if self._is_patient else 0.0
        if steps > 1 and not self._all_will_step:  # The donor's step time is known only from its second step on.
            pause_s = min(pause_s, steps * step_s)
        return max(step_s, pause_s)

    def _session_id(self) -> tuple[int, int]:
        """Identifies this learner's session with the syncer.

        A donor that has failed is tried again in a new session, because the syncer may have been at fault.
        """
        stats = self._session.native.stats()
        return stats["epoch"], stats["reconnects"]

    def _next_donor(self) -> dict[str, Any] | None:
        """Returns the usable donor with the most steps, preferring a near one, or None if there is none.

        It waits for a donor that is not usable yet for as long as that donor's step time suggests. After a lost
        connection to the syncer, it also waits for the donors to reconnect.
        """
        patience, pace_s, pause_s = Patience(self._patience_s), 0.0, _LOOK_AGAIN_S
        while patience.lasts(time.monotonic(), pace_s=pace_s):
            self._while_waiting()
            try:
                offers = _offers(self._connected(1)[0], with_starting=self._awaits_starting)
            except ConnectionError as error:
                self._disconnect()
                self._trouble["the syncer"] = str(error)
            else:
                offers = [one for one in offers if self._failed.get(one["incarnation"]) != self._session_id()]
                self._trouble |= {one["learner"]: one["unfit"] for one in offers if one["steps"]}
                fit = [one for one in offers if not one["unfit"]]
                if fit or (not offers and self._session_id() == self._first_session):
                    return max(fit, key=lambda one: (not _is_far(self._session, one), one["steps"]), default=None)
                pace_s = max([pace_s, *map(self._pace_s, offers)]) if offers else 0.0
            time.sleep(pause_s := min(1.05 * pause_s, _LONGEST_LOOK_S))
        return None

    def _receive(self, donor: dict[str, Any]) -> Iterator[dict[str, Any]]:
        is_far = _is_far(self._session, donor)
        if self._missing and not is_far:
            yield from self._receive_moments(donor, self._connected(donor["parts"]))
        schedule = self._read(donor, self._connected(1), "schedule")
        self._state.check_outline(schedule["outline"])
        if self._state.shared.keys() - schedule["shared"].keys():
            raise ValueError("it does not give what it said it shares")
        schedule["step"] = max(0, int(schedule["step"]))
        yield {"learner": donor["learner"], "schedule": schedule, "is_far": is_far}

    def _receive_moments(self, donor: dict[str, Any], clients: list[Client]) -> Iterator[dict[str, Any]]:
        """Reads the donor's index of its state, and then the missing moments in batches."""
        indices = [self._read(donor, clients[:1], "index")]
        self._state.check_outline(indices[0]["outline"])
        if indices[0]["outline"].get("pipeline"):  # each stage knows its own parameters
            indices = self._read_parts(donor, clients, "index")
        if indices[0].get("whole"):  # With split_replicas, the donor's first rank has all the state.
            clients = clients[:1]
        masters = [str(name) for index in indices for name in index["outline"].get("masters", ())]
        once = {(item[0], *item[1]): item for index in indices for item in index["items"]}
        items: list[Item] = [item for item in once.values() if item[0] in self._missing]
        memory = os.sysconf("SC_PAGE_SIZE") * os.sysconf("SC_PHYS_PAGES")
        if any(size > memory // 4 for _, _, size in items):
            raise ValueError("one tensor of its optimizer state is more than a quarter of this machine's memory")
        left = Counter(name for name, _, _ in items)
        begun: Moments = {}
        resets: dict[str, int | None] = {}
        budget = chunk_budget(self._session.native.largest_fragment())
        if self._state.economises:  # Both learners hold copies of an answer, which count towards their peak memory.
            budget = min(budget, sum(size for _, _, size in items) // _FEWEST_ANSWERS)
        self._expected = self._received + sum(size for _, _, size in items)
        for batch in _batches(items, budget):
            request = json.dumps([(name, keys) for name, keys, _ in batch])
            answers = self._read(donor, clients, request, sum(size for _, _, size in batch))
            for (name, keys, _), values in zip(batch, answers, strict=True):
                # Both moments must be from the same side of a reset. An old first moment divided by a fresh second one
                # would make huge steps.
                if resets.setdefault(name, values.get(RESETS)) != values.get(RESETS):
                    raise ValueError(f"its optimizer state was reset while it gave that of '{name}'")
                begun.setdefault(name, {}).update({key: values[key] for key in keys})
                left[name] -= 1
            complete = {name: begun.pop(name) for name in list(begun) if left[name] == 0}
            self._state.check(complete)
            self._missing -= complete.keys()
            yield {"learner": donor["learner"], "moments": complete, "masters": masters}

    def _read(self, donor: dict[str, Any], clients: list[Client], name: str, size: int = 0) -> Any:
        return joined(self._read_parts(donor, clients, name, size))

    def _read_parts(self, donor: dict[str, Any], clients: list[Client], name: str, size: int = 0) -> list[Any]:
        """Reads an object from each rank of the donor. They are asked together, so that they answer at one step."""
        for part, client in enumerate(clients):
            client.ask(Request(f"donors/{donor['incarnation']}/{part}/{name}"))
        parts = []
        for client in clients:
            data = bytearray()
            for piece in client.pieces(self._pace_s(donor)):
                data += piece.data
                self._received += len(piece.data) if size else 0
                if len(data) > size + _BESIDE_BYTES:
                    raise ValueError(f"it sends more than the {size} bytes that it announced")
            packed = bytes(data)
            data.clear()  # Unpacking makes another copy.
            parts.append(unpack(packed))
        return parts


def _batches(items: list[Item], budget: int) -> list[list[Item]]:
    """Divides the items into batches that have at most `budget` bytes, or one item."""
    batches: list[list[Item]] = []
    room = -1
    for item in items:
        if item[2] > room:
            batches.append([])
            room = budget
        batches[-1].append(item)
        room -= item[2]
    return batches
