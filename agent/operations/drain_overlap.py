"""Keeps the daemons of a drained node running until other nodes have healthy copies of them."""

import asyncio
import logging
from collections.abc import Callable, Collection, Mapping, Sequence

from agent.mesh.federation.fanout import Fanout, Responses, rows_of
from agent.programs.engine import Engine
from agent.protocol.api.lists import OwnListResponse, Query
from agent.protocol.daemon_health import DaemonHealth
from agent.protocol.lists.daemons import DAEMONS
from agent.spec.overlap import last_stop_ms, may_overlap, may_stop_old_instance, with_dependencies
from agent.spec.spec_file import DaemonSpec
from agent.system.runtime.tasks import Tasks
from discovery.member import Member
from discovery.swim import Swim
from discovery.topic import Topic

logger = logging.getLogger(__name__)

POLL_INTERVAL_S = 0.3
POLL_TIMEOUT_S = 2.0
HAS_PROCESS = ("starting", "running", "stopping")
type Placed = Mapping[str, Collection[int]]
"""The ids of the nodes that each daemon is placed on, by daemon name."""


class DrainOverlap:
    """Decides which daemons keep running during a drain or maintenance until their replacements are ready."""

    def __init__(self, engine: Engine, swim: Swim, fanout: Fanout) -> None:
        self._engine = engine
        self._swim = swim
        self._fanout = fanout
        self._waiting: dict[str, DaemonSpec] = {}
        """Daemons that wait for their new copies, or would if a drain began now."""
        self._placed_before_drain: Placed = {}
        self._successors: dict[str, set[int]] = {}
        """Nodes that start each waiting daemon because of the drain."""
        self._period_ms: tuple[int, int] | None = None
        """Beginning and deadline of the drain, in the engine's time."""
        self._poll_task: asyncio.Task[None] | None = None
        self._tasks = Tasks("placement")
        self.released: Topic[[]] = Topic()
        """Published when a daemon stops waiting for its replacement, and so may be stopped."""

    def before_drain(self, wanted: Mapping[str, DaemonSpec], placed: Placed) -> set[str]:
        """Returns the daemons that, if a drain began now, should keep running until other nodes replace them.

        Call this whenever the placement is recomputed outside a drain. It saves `placed`, which `in_drain` compares
        with the new placement to find the replacement nodes.
        """
        self._waiting = {name: spec for name, spec in wanted.items() if may_overlap(spec, wanted)}
        self._placed_before_drain = placed
        self._successors = {}
        self._period_ms = None
        return with_dependencies(self._waiting, wanted)

    def in_drain(self, specs: Mapping[str, DaemonSpec], place_elsewhere: Callable[[], Placed]) -> set[str]:
        """Returns the daemons that this draining node must keep running until their replacements are ready.

        The result includes their dependencies. `place_elsewhere()` computes where daemons would run without this node.
        """
        placed = place_elsewhere() if self._waiting else {}
        new = {
            name: {*placed.get(name, ())} - {*self._placed_before_drain.get(name, ())}
            for name in self._waiting
        }
        moving = (specs[name] for name in new.keys() & specs.keys() if new[name])
        self._waiting = {spec.name: spec for spec in moving if self._may_wait(spec)}
        self._successors = {name: new[name] for name in self._waiting}
        if self._successors and (self._poll_task is None or self._poll_task.done()):
            self._poll_task = self._tasks.keep_running(self._poll_successors)
        return with_dependencies(self._waiting, specs)

    def _may_wait(self, spec: DaemonSpec) -> bool:
        """Returns True if a daemon may keep running while its replacement starts.

        The daemon must be ready and not unhealthy, with time left before the drain's deadline.
        """
        loop = self._engine.loop
        daemon = loop.state.daemons.get(spec.name)
        deadline_ms = loop.life.empty_by_ms
        if deadline_ms is None or daemon is None:
            return False
        if not daemon.ready or daemon.health is DaemonHealth.UNHEALTHY:
            return False
        if self._period_ms is None or self._period_ms[1] != deadline_ms:
            self._period_ms = loop.now_ms(), deadline_ms
        return loop.now_ms() < last_stop_ms(spec, *self._period_ms)

    async def _poll_successors(self) -> None:
        """Polls the nodes that take over this node's daemons, and lets each daemon stop once it has been replaced.

        A daemon also stops without a replacement when `_may_wait` becomes False, for example near the drain's deadline.
        """
        while self._successors:
            ready = await self._fetch_ready_replacements()
            for name, successors in list(self._successors.items()):
                is_replaced = all((name, node) in ready for node in successors)
                if is_replaced or not self._may_wait(self._waiting[name]):
                    logger.debug("daemon %s: may stop now (replaced: %s)", name, is_replaced)
                    del self._waiting[name], self._successors[name]
                    self.released.publish()
            await asyncio.sleep(POLL_INTERVAL_S)

    async def _fetch_ready_replacements(self) -> set[tuple[str, int]]:
        """Queries the nodes that take over this node's daemons. Returns (daemon, node id) for each ready instance."""
        nodes = set().union(*self._successors.values())
        members = [member for member in self._fanout.live_members() if member.id in nodes]
        responses = await self._request_daemons(members)
        ready = set()
        for member, response in responses.received:
            is_same_machine = member.record.host == self._swim.local.record.host
            for row in DAEMONS.parse(rows_of(response)):
                spec = self._waiting.get(row.name)
                if spec is not None and may_stop_old_instance(spec, row, same_machine=is_same_machine):
                    ready.add((row.name, member.id))
        return ready

    async def unreplaced(self, singles: Collection[DaemonSpec]) -> set[str]:
        """Returns the daemons among `singles`, which have `count = 1`, that have no healthy instance on another node."""
        if not singles:
            return set()
        responses = await self._request_daemons(self._fanout.live_members())
        waiting = {spec.name: spec for spec in singles}
        for row in DAEMONS.parse(row for _, row in responses.rows()):
            if row.name in waiting and may_stop_old_instance(waiting[row.name], row, same_machine=False):
                del waiting[row.name]
        return set(waiting)

    async def running_elsewhere(self, names: Collection[str]) -> set[str]:
        """Returns the daemons among `names` that run on another node; all of them if some node doesn't respond."""
        responses = await self._request_daemons(self._fanout.live_members())
        if responses.missing.silent:
            return set(names)
        rows = DAEMONS.parse(row for _, row in responses.rows())
        return {row.name for row in rows if row.name in names and row.state in HAS_PROCESS}

    async def _request_daemons(self, members: Sequence[Member]) -> Responses[OwnListResponse]:
        return await self._fanout.call_all(members, DAEMONS.own_method, Query(), POLL_TIMEOUT_S)

    async def close(self) -> None:
        await self._tasks.close()
