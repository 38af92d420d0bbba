"""Events that only their own node knows: each is collected once, and put down to the node that sent it."""

import asyncio
from types import SimpleNamespace
from typing import Any

from agent.protocol.api.events import OWN_EVENTS, OwnEventsRequest
from agent.rpc.event_collector import EventCollector
from agent.system.runtime.event_log import EventLog, wall_ms
from discovery.identity import id_text
from tests.agent.mesh.federation.fanouts import FanoutOver

LINK: Any = None


class Other:
    """A node that answers `own_events` from its own event log."""

    def __init__(self, number: int, name: str) -> None:
        self.id = number
        self.record = SimpleNamespace(name=name, mesh="lab")
        self.start(1)

    def start(self, start_ms: int) -> None:
        events = EventLog(self.record.name, self.id, "lab", clock_ms=lambda: 5, writer=None)
        self.me: Any = SimpleNamespace(id=self.id, events=events, start_ms=start_ms, name=self.record.name)
        self.collector = EventCollector(self.me, FakeFanout([]))


class FakeFanout(FanoutOver):
    def __init__(self, members: list[Other]) -> None:
        super().__init__(members, self.answer)
        self.away: set[int] = set()

    async def answer(self, member: Other, method: object, request: OwnEventsRequest) -> Any:
        assert method is OWN_EVENTS
        return None if member.id in self.away else await member.collector.own_events(LINK, request)


def test_remote_events_arrive_once() -> None:
    async def main() -> None:
        web, db = Other(1, "web"), Other(2, "db")
        every = FakeFanout([web, db])
        me = Other(3, "me")
        here = EventCollector(me.me, every)
        web.me.events.emit("daemon.crashed", daemon="nginx", reason="status 1")
        web.me.events.emit("node.changed", node="db", id=id_text(2), to="dead")
        first = await here.others_events(LINK, {})
        assert [(e["node"], e["kind"], e["daemon"]) for e in first["events"]] == [
            ("web", "daemon.crashed", "nginx")
        ]
        db.me.events.emit("daemon.started", daemon="redis")
        every.away = {1}
        then = await here.others_events(LINK, {"after": first["next"]})
        assert [e["node"] for e in then["events"]] == ["db"] and then["silent"] == ["web"]
        assert (await here.others_events(LINK, {"after": then["next"]}))["events"] == []
        assert len((await here.others_events(LINK, {}))["events"]) == 2

    asyncio.run(main())


def test_event_time_in_future_is_corrected() -> None:
    async def main() -> None:
        web, now = Other(1, "web"), wall_ms()
        here = EventCollector(Other(3, "me").me, FakeFanout([web]))
        for name, at_ms in (("a", now - 9_000), ("b", now + 3_600_000), ("c", now - 5_000), ("d", now)):
            web.me.events.emit("daemon.started", daemon=name, at_ms=at_ms)
        events = (await here.others_events(LINK, {}))["events"]
        assert [e["daemon"] for e in events] == ["a", "b", "c", "d"]
        assert events[1]["at_ms"] == now - 5_000 and events[1]["said_ms"] == now + 3_600_000
        web.start(2)
        web.me.events.restore([{**e, "at_ms": e.get("said_ms", e["at_ms"])} for e in events])
        assert len((await here.others_events(LINK, {}))["events"]) == 4, "and is told once"

    asyncio.run(main())


def test_restarted_node_adds_no_duplicate_events() -> None:
    async def main() -> None:
        web = Other(1, "web")
        here = EventCollector(Other(3, "me").me, FakeFanout([web]))
        kept = web.me.events.emit("daemon.started", daemon="nginx")
        await here.others_events(LINK, {})
        web.start(2)
        web.me.events.restore([kept])
        web.me.events.emit("daemon.crashed", daemon="nginx", mesh="other")
        events = (await here.others_events(LINK, {}))["events"]
        assert [e["kind"] for e in events] == ["daemon.started", "daemon.crashed"]
        assert {e["mesh"] for e in events} == {"lab"}

    asyncio.run(main())
