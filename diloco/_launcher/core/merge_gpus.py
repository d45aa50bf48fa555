"""Decides when the first site's shards borrow a GPU because their cores cannot keep up, and when they give it back."""

from __future__ import annotations

from collections.abc import Sequence

from diloco._base.display import units
from diloco._launcher.core.context import Context
from diloco._launcher.core.events import Gpu, GpuShare, Outcome, Role, Say, SurveyGpus
from diloco._launcher.core.shards import Shards
from diloco._launcher.core.view import View

SLOW_FOR_S = 60.0  # The move restarts the shards, so a passing load is no reason for it.
SURVEY_EVERY_S = 15.0
LEAST_MERGE_S = 1.0  # for one sync; a smaller model's matrices are no faster on a GPU
_CONTEXT_BYTES = 2**30  # that CUDA and its libraries take in each process, outside torch's allocator
_BYTES_PER_ELEMENT = 24  # of the largest fragment, which may be one matrix
_GROWTH = 0.25  # of the memory in use, which stays free for those who use it
_IDLE_BYTES = 2**28  # A GPU with less in use has no learner.


def wanted_bytes(view: View) -> int:
    """Returns the memory that a shard needs on a GPU, or 0 if none would shorten the sync interval."""
    is_slowest = 0 < view.interval_s < view.merge_s >= max(view.link_s, LEAST_MERGE_S)
    return _BYTES_PER_ELEMENT * view.largest_fragment if view.isotropic and is_slowest else 0


def shares_of(gpus: Sequence[Gpu], shards: int, wanted: int) -> list[GpuShare]:
    """Returns a share for each shard, or none unless all fit. Idle GPUs come first, and then those with most room."""
    room, shares = {gpu: gpu.free - _GROWTH * gpu.used for gpu in gpus}, []
    for _ in range(shards):
        if not (fitting := [gpu for gpu in gpus if room[gpu] >= wanted + _CONTEXT_BYTES]):
            return []
        best = max(fitting, key=lambda gpu: (gpu.used < _IDLE_BYTES, room[gpu]))
        room[best] -= wanted + _CONTEXT_BYTES
        shares.append(GpuShare(best, wanted))
    return shares


class MergeGpus:
    """A launch borrows at most once, so a GPU that does not work costs two restarts of the shards."""

    def __init__(self, context: Context, shards: Shards) -> None:
        self._context, self._shards = context, shards
        self._slow, self._since_survey = context.timer(), context.timer()
        self._has_borrowed = self._surveys = False
        self._fault = ""  # why the GPUs must go back

    def advance(self, *, may_move: bool) -> None:
        context, shards = self._context, self._shards
        has_survey = SurveyGpus() in context.seen.results
        self._surveys &= not has_survey
        can_store = not (context.view.storage_error or context.seen.displaced)  # Otherwise a restart loses weights.
        if shards.gpus:
            self._fault = self._fault or self._find_fault()
            if shards.gpu_failure or (self._fault and may_move and can_store):
                shards.gpus = {}
                context.do(Say(f"Warning: the syncer merges on the CPU again, because {self._fault}.", "gpu-returned"))
            elif any(share.gpu.used >= _IDLE_BYTES for share in shards.gpus.values()):
                self._survey()
        elif not (self._has_borrowed or context.options.merge_device):
            self._slow.run_while(may_move and can_store and self._all_train() and wanted_bytes(context.view) > 0)
            if self._slow.elapsed_s >= SLOW_FOR_S:
                self._borrow() if has_survey else self._survey()
        if self._has_borrowed:
            shards.assign(0, Role())  # The Placer assigns all others.

    def _all_train(self) -> bool:
        """Whether this site's learners have taken their memory, so that what is free now is really to spare."""
        view, names = self._context.full_answer, self._context.options.names
        if view is None or view.paused or not (view.has_weights and all(view.steps.values())):
            return False
        return all(name in view.connected and view.members[name].merged for name in names)

    def _survey(self) -> None:
        if not (self._surveys or 0 <= self._since_survey.elapsed_s < SURVEY_EVERY_S):
            self._surveys = True
            self._since_survey.restart()
            self._context.do(SurveyGpus())

    def _borrow(self) -> None:
        context, seen, wanted = self._context, self._context.seen, wanted_bytes(self._context.view)
        here = [index for index in range(self._shards.count) if not self._shards.role_of(index).parked]
        size = units.size(wanted + _CONTEXT_BYTES)
        if shares := shares_of(seen.gpus, len(here), wanted):
            self._has_borrowed, self._shards.gpus = True, dict(zip(here, shares, strict=True))
            names = " and ".join(dict.fromkeys(f"GPU {share.gpu.number}" for share in shares))
            text = f"The syncer's cores cannot keep up, so it restarts and merges on {names}, in up to {size} a shard."
            context.do(Say(f"{text} --merge-device cpu prevents that."))
        elif seen.gpus:
            text = f"The syncer's cores cannot keep up, but it stays on them until a GPU can spare {size} a shard."
            context.say_once("no room on a GPU", text)

    def _find_fault(self) -> str:
        context, now = self._context, {gpu.uuid: gpu for gpu in self._context.seen.gpus}
        shared = [share.gpu for share in self._shards.gpus.values() if share.gpu.used >= _IDLE_BYTES]
        for name, ending in context.seen.ended.items():
            if shared and name in context.options.names and ending.outcome in (Outcome.FAILED, Outcome.KILLED):
                return f"{name} may have lacked memory on its GPU"
        for gpu in shared:
            if now.get(gpu.uuid, gpu).free < _GROWTH * gpu.used / 2:
                return f"the memory of GPU {gpu.number} is running out"
        return self._shards.gpu_failure
