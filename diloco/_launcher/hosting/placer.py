"""Decides which joined sites host the first site's shards, and when the shards come back."""

from __future__ import annotations

import zlib
from collections import Counter

from diloco._C_light import Assignment, AssignmentGoal, ShardPlacement, SiteMessage
from diloco._launcher.core.context import Context
from diloco._launcher.core.events import Role, Send
from diloco._launcher.core.shards import Shards
from diloco._launcher.core.view import QUIET_S, View, site_of
from diloco._launcher.hosting.assigned_shard import AssignedShard, Stage
from diloco._launcher.hosting.spread import FIRST, Candidate, Links, spread

SETTLE_S = 10.0  # A move waits until the sites and their links have been the same for so long.
_RESTARTING_S = 600.0  # for which a learner that has vanished still counts
_BARRED_S = 600.0  # A host that has failed gets no shard for so long, and for twice as long after each further failure.


class Placer:
    """Has an AssignedShard for each shard that is not simply at the first site. Shard 0 always is."""

    def __init__(self, context: Context, shards: Shards) -> None:
        self._context, self._shards = context, shards
        self._assigned: dict[int, AssignedShard] = {}
        self._failures: Counter[str] = Counter()
        self._barred_until: dict[str, float] = {}
        self.lost_hosts: set[str] = set()  # for whose shards this site's copy has stood in
        self._links = Links()
        self._candidates: dict[str, Candidate] = {}
        self._solved: object = None  # the last facts for which the shards were where they should be
        self._unchanged = context.timer()

    @property
    def has_assignments(self) -> bool:
        return bool(self._assigned)

    @property
    def is_moving(self) -> bool:
        return any(shard.stage is not Stage.AWAY for shard in self._assigned.values())

    @property
    def marked(self) -> list[Assignment]:
        """The assignments whose shards are outdated at this site."""
        return [shard.assignment for shard in self._assigned.values() if shard.is_marked]

    def stranded(self, for_s: float = 0.0) -> list[Assignment]:
        """Returns the assignments whose weights nobody has been able to give for so long."""
        return [shard.assignment for shard in self._assigned.values() if shard.stranded.elapsed_s >= for_s]

    def begin(self) -> None:
        """Recalls the shards that an earlier launch has left at their hosts, since its settings may have differed."""
        for assignment in self._context.seen.marked:
            self._assigned[assignment.shard] = AssignedShard(assignment, self._context, self._shards, is_left_over=True)

    def advance(self, *, may_move: bool) -> None:
        """Advances all assignments. With `may_move` it also begins moves that only make the run faster."""
        context, view = self._context, self._context.full_answer
        for shard in self._assigned.values():
            shard.advance()
            if shard.is_restored:
                self.lost_hosts.add(shard.site)
            if (host := context.view.hosts.get(shard.site)) and not host.capacity:
                shard.recall()
            if may_move and self._learners(context.view, trained=True).keys() == {shard.site}:
                shard.recall()  # From now on, the loss of that site would leave nobody with the newest weights.
            if shard.fault and context.now >= self._barred_until.get(shard.site, 0.0):
                self._barred_until[shard.site] = context.now + _BARRED_S * 2 ** self._failures[shard.site]
                self._failures[shard.site] += 1
        self._assigned = {index: shard for index, shard in self._assigned.items() if shard.stage is not Stage.OVER}
        if view and view.hosts and context.seen.shard_config and view.has_weights and all(view.steps.values()):
            self._survey(view)
            if may_move and not (view.paused or view.storage_error or context.seen.displaced):
                self._spread(view)
                self._send_off()
        self._publish()
        for index in range(1, self._shards.count):
            self._shards.assign(index, self._assigned[index].role if index in self._assigned else Role())

    def recall_all(self, *, only_leaving: bool = False) -> None:
        for shard in self._assigned.values():
            if not (only_leaving and shard.stage is Stage.AWAY):
                shard.recall()

    def cancel(self) -> None:
        for shard in self._assigned.values():
            shard.cancel()

    def _survey(self, view: View) -> None:
        """Notes the sites that can host, with their learners and links."""
        context, count = self._context, self._shards.count
        for site in view.hosts.keys() - set(context.seen.hosts):
            text = f"{site} offers to host shards. To allow that, give `diloco invite --may-host DIRECTORY {site}`."
            context.say_once((site, "consent"), text)
        learners = self._learners(view)
        upload_s = {
            site: max(took_s, view.members[name].step_s / count)  # A link that needs less than a step limits nothing.
            for name, took_s in view.shards[0].upload_s.items()
            if (site := self._site_of(name)) != FIRST
        }
        at_first = count - sum(shard.stage is Stage.AWAY for shard in self._assigned.values())
        crowding = (learners.total() - learners[FIRST]) * at_first / count
        self._links.measure(upload_s, min(view.shards[0].steps.values()), crowding, context.now)
        hosts = {site: host for site, host in view.hosts.items() if self._can_host(site, view)}
        candidates = {
            site: Candidate(one.learners, self._links.slowness(site), one.capacity) for site, one in hosts.items()
        }
        candidates[FIRST] = Candidate(learners[FIRST], self._links.slowness(FIRST), count)
        if candidates != self._candidates:
            self._candidates = candidates
            self._unchanged.restart()

    def _site_of(self, learner: str) -> str:
        return FIRST if site_of(learner) == self._context.options.site else site_of(learner)

    def _learners(self, view: View, *, trained: bool = False) -> Counter[str]:
        """Counts the learners of each site, or only those that have `trained` and so hold the weights."""
        return Counter(
            self._site_of(name)
            for name, one in view.members.items()
            if (one.step or not trained) and not one.delivered and (one.connected or one.silent_s < _RESTARTING_S)
        )

    def _can_host(self, site: str, view: View) -> bool:
        """A site that has all learners does not host, because its loss would leave nobody with the weights."""
        context = self._context
        if self._learners(view, trained=True).keys() <= {site}:
            return False
        is_barred = context.now < self._barred_until.get(site, 0.0)
        # An assigned shard notices the loss of its host itself.
        is_here = view.asked_s.get(site, QUIET_S) < QUIET_S or self._assigned_to(site)
        return site in context.seen.hosts and bool(view.hosts[site].capacity and is_here) and not is_barred

    def _assigned_to(self, site: str) -> list[AssignedShard]:
        staying = (Stage.ANNOUNCED, Stage.LEAVING, Stage.AWAY)
        return [shard for shard in self._assigned.values() if shard.site == site and shard.stage in staying]

    def _spread(self, view: View) -> None:
        """Moves shards towards the best placement. One that goes from host to host passes through this site."""
        if self._unchanged.elapsed_s < SETTLE_S or self.is_moving:
            return
        placed = Counter(shard.site for shard in self._assigned.values() if shard.site in self._candidates)
        placed[FIRST] = self._shards.count - placed.total()
        announced = Counter({site: one.learners for site, one in self._candidates.items()})
        learners = (self._learners(view) | announced).total()
        if (task := (self._candidates, placed, learners)) == self._solved:
            return
        wanted = Counter(spread(self._candidates, {site: placed[site] for site in self._candidates}, learners))
        for site in {shard.site for shard in self._assigned.values()}:
            for shard in self._assigned_to(site)[wanted[site] :]:
                shard.recall()
        if self.is_moving:
            return
        self._solved = task if wanted == placed else None
        for site in (wanted - placed).elements():
            index = min(set(range(1, self._shards.count)) - self._assigned.keys())
            tag = zlib.crc32(f"{view.timeline} {view.shards[index].epoch}".encode())  # Each start has a new epoch.
            self._assigned[index] = AssignedShard(Assignment(site, index, f"{tag:08x}"), self._context, self._shards)
        for site in (site for site in self._candidates if not wanted[site]):
            text = f"{site} gets no shard for now, because a sync would not be faster with one there."
            self._context.say_once((site, "no shard"), text)

    def _send_off(self) -> None:
        """Lets all announced shards go at once. Their rounds would fill this site's link, and starve the copies."""
        announced = [shard for shard in self._assigned.values() if shard.stage is Stage.ANNOUNCED]
        for shard in announced if all(shard.is_ready for shard in announced) else ():
            shard.send_off()

    def _publish(self) -> None:
        context, view = self._context, self._context.answer
        if not (view and 0 in view.shards and (view.hosts or view.placement or self._assigned)):
            return
        goals = tuple(AssignmentGoal(one.assignment, one.desired) for one in self._assigned.values())
        placement = ShardPlacement(goals, tuple(context.seen.hosts), context.seen.shard_config)
        if placement != view.placement:
            context.do(Send(SiteMessage(placement=placement)))
