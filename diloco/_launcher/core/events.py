"""The observations that go into a launch's state machine, and the actions that come out."""

from __future__ import annotations

import signal
from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass
from typing import NamedTuple

from diloco._base.old_python import StrEnum
from diloco._C_light import Assignment, Order, ShardConfig, ShardLease, SiteMessage
from diloco._launcher.core.view import Steps, View

FETCH = "fetch"  # the process that downloads the model at a joined site


class Outcome(StrEnum):
    FINISHED = "finished"
    STOPPED = "stopped"  # it was drained
    FAILED = "failed"  # by an error of its own
    KILLED = "died"
    HUNG = "hung"
    WENT_BACK = "went back"
    LOST_THE_RUN = "lost the run"
    REFUSED = "refused"  # another try would end alike
    SCRIPT_REFUSED = "script refused"  # and so would a try by any other learner


class Ending(NamedTuple):
    """How a process or an action has ended."""

    outcome: Outcome
    text: str = ""
    status: int = 1  # the launch's exit status, if this ends the launch
    lost_state: bool = False  # whether a signal has ended a learner before it had closed
    gave_up_step: bool = False  # whether it has closed without the step under way
    unpublished: str = ""  # where an unchanged script's files are, if they have not reached the folders that it named


def ending_of(returncode: int) -> Ending:
    """Returns the ending of a process that leaves no report, from its return code."""
    if returncode < 0:
        return Ending(Outcome.KILLED, f"was killed by signal {-returncode} ({signal.strsignal(-returncode)})")
    return Ending(Outcome.FAILED if returncode else Outcome.FINISHED, f"exited with status {returncode}")


class Silence(NamedTuple):
    """A request that the syncer has not answered."""

    code: str
    text: str


@dataclass(frozen=True)
class TakeOver:
    """Make a state directory on a new timeline from the copy that this site kept as a joined one."""


@dataclass(frozen=True)
class StepDown:
    """Set aside the state that this site kept as the first one."""


@dataclass(frozen=True)
class GoBack:
    """Set the state aside, and continue from the snapshot that the user has named."""


@dataclass(frozen=True)
class RestoreRescued:
    """Copy weights that had no room in the state directory back into it."""


@dataclass(frozen=True)
class Open:
    """Start all shards, without any state that was never trained. The result comes when they listen or have failed."""


@dataclass(frozen=True)
class AnnounceSnapshots:
    """Say how much of the disk the snapshots will need."""


@dataclass(frozen=True)
class TakeSnapshot:
    """Make room for a snapshot, and take it. The result comes when it is complete or has failed."""


@dataclass(frozen=True)
class Cancel:
    """End an action whose result has not come yet."""

    action: Action


@dataclass(frozen=True)
class Begin:
    """The syncer has accepted this launch. Changes to the run's directory are no longer undone after an error."""

    trains: bool


@dataclass(frozen=True)
class Start:
    name: str


class Owner(NamedTuple):
    """The learner that runs a site's pauses and the code after the loop, and that has the kept objects."""

    place: int = 0  # among the site's learners
    handovers: int = 0  # how often the role has moved


@dataclass(frozen=True)
class Appoint:
    """Record the owner for later launches, and tell it to each learner that starts from now on."""

    owner: Owner


@dataclass(frozen=True)
class MarkFinished:
    """Record that the owner's script has run to its end."""


@dataclass(frozen=True)
class Terminate:
    name: str


@dataclass(frozen=True)
class Kill:
    name: str


@dataclass(frozen=True)
class Command:
    """Send a command to the syncer. Only a drain names a `learner`."""

    order: Order
    learner: str = ""


@dataclass(frozen=True)
class Send:
    """Tell the other sites something, through the syncer."""

    message: SiteMessage


class Gpu(NamedTuple):
    """A GPU of the syncer's host, with its memory in bytes."""

    number: str  # in the list of nvidia-smi
    uuid: str
    used: int
    free: int
    total: int


class GpuShare(NamedTuple):
    gpu: Gpu  # as it was before the shard came
    bytes: int  # that the shard's tensors may take


@dataclass(frozen=True)
class SurveyGpus:
    """Find out how much memory the GPUs have free. The observation with the result has them."""


class Role(NamedTuple):
    """What a shard's process does. By default it merges, and at a host it needs a lease for its assignment."""

    parked: bool = False  # It only serves the shard's files, and sends clients on to `moved_to` if that is set.
    assignment: Assignment | None = None
    moved_to: str = ""
    gpu: GpuShare | None = None  # that it has borrowed


@dataclass(frozen=True)
class SetRole:
    """Give a shard's process this role from its next start on."""

    shard: int
    role: Role


@dataclass(frozen=True)
class Mark:
    """Record in the first site's folder of the shard that its weights there become outdated."""

    assignment: Assignment


@dataclass(frozen=True)
class Unmark:
    assignment: Assignment


@dataclass(frozen=True)
class GrantLease:
    lease: ShardLease


@dataclass(frozen=True)
class CopyLog:
    """Append what a host has logged to the first site's event log of the shard."""

    assignment: Assignment
    address: str


@dataclass(frozen=True)
class FetchShard:
    """Copy a parked shard's weights, and the rest of its log, from its host to the first site."""

    assignment: Assignment
    address: str


@dataclass(frozen=True)
class RestoreShard:
    """Store the weights of the first site's own copy as those of a shard whose host is lost."""

    assignment: Assignment


@dataclass(frozen=True)
class ExportCopy:
    """Write the first site's own copy as an outdated model, because a lost host has much newer weights."""


@dataclass(frozen=True)
class CopyShard:
    """Copy a parked shard's weights from the first site to this one."""

    assignment: Assignment


@dataclass(frozen=True)
class DropShard:
    """Remove the files of an assignment that is over."""

    assignment: Assignment


@dataclass(frozen=True)
class Rescue:
    """Copy the syncer's weights to any disk that has room."""


@dataclass(frozen=True)
class WriteModel:
    """Write the model from the stored or the `rescued` weights. Only `current` ones become model.safetensors."""

    current: bool
    rescued: bool


@dataclass(frozen=True)
class ModelFromCopy:
    """A joined site could not fetch the model, and writes it from its own copy of the weights if it has one."""


@dataclass(frozen=True)
class LeaveWithCopy:
    """A joined site stops alone, and writes the model from its copy. That fails if the copy has fewer outer steps."""

    outer_steps: int


@dataclass(frozen=True)
class WriteFolder:
    """Make the framework's folder from model.safetensors."""


@dataclass(frozen=True)
class Forget:
    """Remove a state that was never trained. The corrected script may have another model or other first weights."""

    timeline: bool  # Whether the timeline goes too. Other sites then restart their learners.


@dataclass(frozen=True)
class Say:
    """Print a message. A warning or failure has a `code`, and `log_of` names a process whose output is quoted."""

    text: str
    code: str = ""
    log_of: str = ""


@dataclass(frozen=True)
class Exit:
    """End the launch with this exit status."""

    status: int
    failures: Sequence[Say]
    complete: bool  # whether all scripts have run to their end in this launch, so that the next may start them
    has_model: bool
    is_over: bool  # whether that is the run's final model
    sites: Mapping[str, bool]  # whether each invited site has this site's model
    lost_state: bool  # whether the stop has ended a learner before it had closed


_OfState = TakeOver | StepDown | GoBack | RestoreRescued | AnnounceSnapshots | TakeSnapshot | Rescue | Forget
_OfModel = WriteModel | ModelFromCopy | LeaveWithCopy | ExportCopy | WriteFolder
_OfHosts = SetRole | Mark | Unmark | GrantLease | CopyLog | FetchShard | RestoreShard | CopyShard | DropShard
_OfProcesses = Open | Start | Terminate | Kill | SurveyGpus | Appoint | MarkFinished
Action = _OfState | _OfModel | _OfHosts | _OfProcesses | Begin | Command | Send | Cancel | Say | Exit


class FoundOnDisk(NamedTuple):
    """What the site's directory held when the launch began."""

    first_state: bool = False  # of a site that had the syncer
    joined_state: bool = False
    rescued_weights: bool = False
    wants_snapshot: bool = False  # whether --from-snapshot names one that the run has not gone back to yet
    unfinished_script: bool = False  # whether the owner's script has not run to its end
    owner: Owner = Owner()


class Observation(NamedTuple):
    """What the shell has seen in one turn of its loop.

    `ended` is read before `answer`, and that before `stored`, so each is at least as new as the one before it.
    """

    ended: Mapping[str, Ending] = {}  # each end of a process is observed once
    answer: View | Silence = Silence("no-answer", "")
    stored: Steps | None = None  # None if the state directory was not read
    results: Mapping[Action, Ending] = {}  # of the actions that have ended since the last observation
    finished: Collection[str] = ()  # the learners that have finished training, whose scripts may still run
    unfinished_script: bool = False  # as in `found`, but at this moment
    signals: Sequence[int] = ()  # all so far
    stop_asked: bool = False
    invited: Sequence[str] = ()
    served: Collection[str] = ()  # the sites that got the stored weights from an earlier launch
    displaced: bool = False  # whether a shard stores its weights outside --out
    # By timeline, the outer steps of a joined site's copy before this launch, or of the first site's while shards move
    kept: Mapping[str, Steps] = {}
    found: FoundOnDisk = FoundOnDisk()
    snapshot_age_s: float = 0.0  # the age of the newest snapshot, while the launch is starting
    uploaded: int = 0  # bytes so far of an export template that has not arrived completely
    new_model: object = None  # It identifies model.safetensors, if this launch has written that.
    activity: Mapping[str, float] = {}  # It changes while a learner or the fetch computes, transfers or writes.
    gpus: Sequence[Gpu] = ()  # as last surveyed
    # These three are about hosted shards at the first site, and the last two at a host.
    hosts: Sequence[str] = ()  # the sites that may host
    shard_config: ShardConfig | None = None  # if this site can let others host
    marked: Sequence[Assignment] = ()  # whose marks are in the shards' folders, while the launch is starting
    held: Collection[Assignment] = ()  # whose files are here
    listening: Mapping[str, str] = {}  # by process, the address at which the other sites reach it

    def succeeded(self, action: Action) -> bool:
        return action in self.results and self.results[action].outcome is Outcome.FINISHED
