"""A mesh of nodes in virtual time: the real engine, executor, fold and moving of each; links, disks and clocks played.

An hour passes as fast as the machine can think. Every copy that comes or goes, and every pull and migration that
admit lets out, is written down with its time.
"""

import asyncio
from collections import Counter
from collections.abc import Callable, Sequence
from functools import partial
from types import SimpleNamespace
from typing import Any

from agent.programs.engine_runtime import EngineRuntime
from agent.programs.reconciler.actions import Action, DispatchError
from agent.programs.reconciler.inputs import Admin, AdminOp, Event, Health, NodeHealth, PeerState
from agent.programs.reconciler.tuning import EngineConfig
from agent.storage.data_context import DataContext
from agent.storage.holder_score import HolderCandidate
from agent.storage.holdings import Holdings, Item, OwnHoldings
from agent.storage.replica_actions import ReplicaActions
from discovery.errors import Refused, Unreachable
from discovery.links import Login
from discovery.rpc import Method
from tests.virtual_clock import virtual_clock
from tests.waiting import async_wait_until

HOP_S = 0.002
BYTES_PER_S = 100e6
HEALTH_EVERY_S = 5.0


class _Caller:
    """Caller of a served method, as the method sees it."""

    def __init__(self, node: int) -> None:
        self.login = Login("member", node, b"", f"of {node}", None, "")


class SimNode:
    """One node. `disk` has its complete items."""

    def __init__(self, sim: Sim, node: int, config: EngineConfig) -> None:
        self.sim, self.id = sim, node
        self.up = True
        self.load = 0.5
        """Of its disk and its CPU."""
        self.disk: dict[str, Item] = {}
        self.failed: Counter[str] = Counter()
        loop = asyncio.get_running_loop()
        self.runtime = EngineRuntime.start(config, self, this_node=node, clock=loop.time)
        self.own, self.holdings = OwnHoldings(1), Holdings(node)
        context = DataContext(
            node_id=node,
            mesh="lab",
            own_holdings=self.own,
            holdings=self.holdings,
            members=self.members,
            link_to=self.link_to,
            probe=self.link_to,
            send_event=self.runtime.loop.publish_nowait,
            is_draining=lambda: self.runtime.loop.state.draining,
            clock=loop.time,
        )
        self.replica_actions = ReplicaActions(context, stores={"artifact": self}, request_holdings=self.learn)
        self.methods = self.replica_actions.methods()

    def members(self) -> dict[int, HolderCandidate]:
        return {
            other.id: HolderCandidate(
                other.id,
                live=other.up,
                draining=other.runtime.loop.state.draining,
                disk=other.load,
                cpu=other.load,
            )
            for other in self.sim.nodes
        }

    async def link_to(self, node: int) -> Any:
        return SimpleNamespace(call=partial(self.call, node))

    async def call(self, node: int, method: Method[Any, Any], params, timeout_s: float) -> Any:
        await asyncio.sleep(HOP_S)
        other = self.sim.node(node)
        if not other.up:
            raise Unreachable("nobody there")
        handler: Any = other.methods[method.name]
        answer = await handler(_Caller(self.id), params)
        await asyncio.sleep(HOP_S)
        return answer

    async def learn(self, node: int) -> None:
        self.hear(self.sim.node(node))

    def hear(self, other: SimNode) -> None:
        """Applies the announcement of another node."""
        assert self.holdings.apply_announcement(
            other.id, other.own.announcement(self.holdings.version(other.id))
        )
        self.look()

    def look(self) -> None:
        """Passes the changes of holdings to the engine."""
        live = [other.id for other in self.sim.nodes if other.up]
        self.holdings.update_liveness(live, (), self.sim.now_ms)
        self.holdings.update_own(self.own)
        for event in self.holdings.take_events():
            self.runtime.loop.publish_nowait(event)
        self.replica_actions.update_drain()

    async def dispatch(self, action: Action) -> None:
        self.sim.went.append((self.sim.now_ms, self.id, action))
        try:
            assert await self.replica_actions.dispatch(action)
        except DispatchError as error:
            self.failed[f"{action.KIND}: {error.reason.partition(': ')[2]}"] += 1
            raise

    # --- ReplicaStore

    def head(self, name: str) -> str | None:
        found = self.disk.get(name)
        return None if found is None else found.hash

    def covers(self, name: str, head: str) -> bool:
        return self.head(name) == head

    async def fetch(self, name: str, sources: Sequence[int], progress: Callable[[int, int], None]) -> None:
        for source in sources:
            item = self.sim.node(source).disk.get(name)
            if item is not None and self.sim.node(source).up:
                await asyncio.sleep(HOP_S + item.size / BYTES_PER_S)
                self.take(item)
                return
        raise Refused("unknown", "nobody has it")

    async def drop(self, name: str) -> None:
        del self.disk[name]
        self.own.remove("artifact", name)
        self.changed()

    def take(self, item: Item) -> None:
        self.disk[item.name] = item
        self.own.add(item)
        self.changed()

    def changed(self) -> None:
        self.sim.check()
        self.look()
        for other in self.sim.nodes:
            if other is not self:
                asyncio.get_running_loop().call_later(10 * HOP_S, self._reach, other)

    def _reach(self, other: SimNode) -> None:
        if self.up and other.up:
            other.hear(self)

    def tell(self, event: Event) -> None:
        self.runtime.loop.publish_nowait(event)


class Sim:
    """Simulated mesh. `check` is called after each change of a copy; `went` lists the executed actions as (ms, node,
    action).
    """

    def __init__(self, count: int, config: EngineConfig | None = None) -> None:
        self.nodes: list[SimNode] = []
        self.went: list[tuple[int, int, Action]] = []
        self.check: Callable[[], None] = lambda: None
        for node in range(1, count + 1):
            self.nodes.append(SimNode(self, node, config or EngineConfig()))
        self._beat = asyncio.get_running_loop().create_task(self._health())

    @property
    def now_ms(self) -> int:
        return int(asyncio.get_running_loop().time() * 1000)

    def node(self, node: int) -> SimNode:
        return self.nodes[node - 1]

    def copies(self, name: str) -> list[SimNode]:
        return [node for node in self.nodes if node.up and name in node.disk]

    async def _health(self) -> None:
        while True:
            for node in self.nodes:
                for other in self.nodes:
                    if node is not other and node.up:
                        health = Health.HEALTHY if other.up else Health.UNREACHABLE
                        node.tell(NodeHealth(other.id, health))
                        node.tell(PeerState(other.id, draining=other.runtime.loop.state.draining))
                node.look()
            await asyncio.sleep(HEALTH_EVERY_S)

    async def admin(self, op: Any, node: int) -> None:
        for other in self.nodes:
            if other.up:
                await other.runtime.loop.publish(Admin(AdminOp(op, node)))
        for other in self.nodes:
            other.look()

    async def until(self, condition: Callable[[], bool], within_s: float) -> None:
        await async_wait_until(condition, "the condition, in virtual time", within_s, step_s=0.05)

    async def close(self) -> None:
        self._beat.cancel()
        for node in self.nodes:
            await node.replica_actions.close()
            await node.runtime.shutdown()


def in_virtual_time(work: Callable[[], Any]) -> Any:
    """Runs a coroutine function on a virtual loop."""
    with virtual_clock(), asyncio.Runner() as runner:
        return runner.run(work())
