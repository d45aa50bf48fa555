"""The shards of the first site's syncer: which weights they hold, and when they are restarted."""

from __future__ import annotations

from diloco._base.errors import counted
from diloco._launcher.core.context import Context
from diloco._launcher.core.events import GpuShare, Role, Say, SetRole
from diloco._launcher.core.process import ProcessState, Supervised
from diloco._launcher.core.view import Steps, lacking

_LAST_LOOK_S = 0.5  # The other shards outlive shard 0 by this long, so that its report has their last status.


class Shards:
    def __init__(self, context: Context) -> None:
        self._context, options = context, context.options
        names = options.shard_names[: 1 if context.in_pod and options.shard_nodes else None]  # the others are pods
        self._processes = [Supervised(name, context) for name in names]
        self.count, self._roles = len(names), [Role()] * len(names)
        self.newest: dict[int, int] = {}  # the outer steps of each fragment, as a shard last reported them
        self.stored: Steps = {}
        self._fragments: dict[int, list[int]] = {}  # those of `newest`, by shard
        self.may_have_lost_rounds = False  # whether a shard has ended that may have had newer weights than `newest`
        self.settled = False  # whether merging has been seen to stand still at `newest`
        self.gpus: dict[int, GpuShare] = {}  # on which the shards are to merge while they are at this site
        self.gpu_failure = ""  # how a shard has ended there
        self._silent_pod, self._closing = context.timer(), context.timer()

    @property
    def running(self) -> bool:
        return any(one.running for one in self._processes)

    @property
    def is_ending(self) -> bool:
        return self._closing.is_running

    @property
    def lost(self) -> list[str]:
        return [one.name for one in self._processes if not one.active]

    @property
    def stalls(self) -> bool:
        """Whether a shard that has answered before is running, and is silent now."""
        answer = self._context.answer
        return any(
            one.running and one.progress and (not answer or at in answer.silent)
            for at, one in enumerate(self._processes)
        )

    def started(self) -> None:
        """Notes that all have been opened. Those whose weights are at other sites begin parked."""
        away = {assignment.shard for assignment in self._context.seen.marked}
        self._roles = [Role(parked=index in away) for index in range(self.count)]
        for process in self._processes:
            process.state = ProcessState.RUNNING

    def role_of(self, index: int) -> Role:
        return self._roles[index]

    def assign(self, index: int, role: Role) -> None:
        """Stops a shard's process that has another role, and starts the next when it has ended."""
        if role == Role():
            role = Role(gpu=self.gpus.get(index))
        else:
            self.gpus.pop(index, None)
        process, differs = self._processes[index], role != self._roles[index]
        if process.running and differs:
            process.terminate()
        elif not process.running and (differs or process.terminated):
            self._roles[index], self.settled = role, False
            self._context.do(SetRole(index, role))
            process.start()

    def forgo(self, index: int) -> None:
        """Gives up those versions of a shard that are newer than the stored ones, since only a lost host had them."""
        newest = {fragment: self.newest.pop(fragment, 0) for fragment in self._fragments.pop(index, ())}
        if lost := lacking(self.stored, newest):
            self._report_loss(lost)

    def _report_loss(self, rounds: int) -> None:
        text = f"Warning: the syncer continues without {counted(rounds, 'merged round')}."
        self._context.do(Say(text, "progress-lost"))

    def reset_failures(self) -> None:
        for process in self._processes:
            process.reset_failures()

    def observe(self, trains_on: bool) -> None:
        """Records each fragment's outer steps in `newest`, and warns if merged rounds are lost.

        A restarted shard may report fewer steps than before. That lowers `newest` only if the run `trains_on`.
        """
        context = self._context
        if context.seen.stored is not None:
            self.stored = context.seen.stored
        if answer := context.answer:
            floor = {} if trains_on else self.newest
            newest = self.newest | {index: max(steps, floor.get(index, 0)) for index, steps in answer.steps.items()}
            if lost := lacking(newest, self.newest):
                self._report_loss(lost)
            self._fragments |= {index: [*one.steps] for index, one in answer.shards.items() if one.steps}
            self.settled &= answer.paused and newest == self.newest
            self.newest, self.may_have_lost_rounds = newest, self.may_have_lost_rounds and not answer.has_weights
            for index, process in enumerate(self._processes):
                if process.running and index not in answer.silent:
                    process.note(process.progress + 1)

    def supervise(self, *, wanted: bool, patient: bool, needed: bool) -> None:
        """Restarts shards that have ended, if they are still `wanted`.

        `patient` allows more restarts in a row. If a shard has none left but is `needed` to store the learners'
        weights, the launch fails and restarts it only for that.
        """
        context = self._context
        for process, role in zip(self._processes, self._roles, strict=True):
            if ending := context.seen.ended.get(process.name):
                self.may_have_lost_rounds |= not (self.settled or process.terminated or role.parked)
                if process.terminated:
                    process.state = ProcessState.STOPPED
                elif not wanted:
                    process.give_up(ending.text)
                elif role.gpu:  # This uses up no restart, because the shard returns to the CPU.
                    process.state = ProcessState.STOPPED
                    self.gpu_failure = (
                        f"{process.name} {ending.text} on its GPU; see {context.options.log(process.name)}"
                    )
                elif not process.failed(ending.text, patient=patient) and needed:
                    context.fail("syncer-lost", f"{process.name} has no restart left", process.name)
                    context.stop("the syncer is started again only to store the learners' weights")
                    process.restart_after()
            if not wanted:
                process.cancel_restart()
            process.restart_if_due()

    def are_heard(self) -> bool:
        """Whether all running shards of this launcher have answered. A shard in another pod is awaited for --stop-s."""
        context = self._context
        silent = context.answer.silent if context.answer else range(context.options.shards)
        of_others = any(index >= len(self._processes) for index in silent)
        self._silent_pod.run_while(of_others)
        if of_others and self._silent_pod.elapsed_s <= context.options.stop_s:
            return False
        heard = not any(one.active and index in silent for index, one in enumerate(self._processes))
        self.may_have_lost_rounds |= heard and of_others and not self.settled
        return heard

    def end(self, at_once: bool) -> None:
        self._closing.start()
        for index, process in enumerate(self._processes):
            if at_once:
                self.may_have_lost_rounds |= process.running and not self.settled
                process.kill()
            elif self._closing.elapsed_s >= (_LAST_LOOK_S if index else 0):
                process.terminate()
