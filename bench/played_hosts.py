"""One real agent among simulated hosts: `python -m bench.played_hosts HOME SIZE`.

Each host reports its probes, and answers lists with the real agent's rows. For each line on stdin this prints the bytes of
the agent's gossip and calls so far.
"""

import asyncio
import signal
import sys
import time
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import msgspec

from agent.checks import probers
from agent.checks.outbox import Update
from agent.checks.reports import HostView, Probed
from agent.node.methods import method_table
from agent.protocol.api.checks import CHECK_UPDATE
from discovery import wire
from discovery.errors import Refused
from discovery.identity import id_text
from discovery.links import Login
from discovery.member import Member, PatchCounts
from discovery.rpc import Method, to_wire
from tests.agent.mesh.network.fake_members import FakeMesh, fake_mesh

REPORT_EVERY_S = 5
FRESH_S = 2.0


class PlayedHosts:
    """Takes the place of the agent's links to all other hosts."""

    def __init__(self, mesh: FakeMesh) -> None:
        self._mesh = mesh
        self._methods: dict[str, Any] = method_table(mesh.node.api.handlers)
        self._link: Any = SimpleNamespace(login=Login("member", mesh.members[0].key.id, None, "", None, ""))
        self._answers: dict[tuple[str, bytes], tuple[float, asyncio.Task[bytes]]] = {}
        network: Any = mesh.node.network
        network.router.call = self._call
        network.connections.link_to = network.connections._queued_link = self._refuse
        for member in mesh.members:
            member.figures = {"patches": PatchCounts(20, 5, False), "fullest_disk": 600, "fullest_mount": "/"}
            signed = member.says(host=member.key.pub[:8])
            mesh.swim.view.merge_record(signed, None, None, rebroadcast=False)
            mesh.hear(member, wire.Load(member.key.id, 1, time.monotonic_ns(), member.vitals))

    async def _refuse(self, member: Member) -> None:
        raise Refused("unknown_method", "a simulated host keeps no copies")

    async def _call[Request, Response](
        self, member: Member, method: Method[Request, Response], request: Request, timeout_s: float
    ) -> tuple[Response, None]:
        return method.decode_response(await self._respond(method.name, to_wire(request))), None

    async def _respond(self, method: str, params: object) -> object:
        key = method, msgspec.msgpack.encode(params)
        self._mesh.sent_bytes += len(method) + len(key[1])
        if not method.startswith("own_"):
            return {}
        if key not in self._answers or time.monotonic() - self._answers[key][0] > FRESH_S:
            self._answers[key] = time.monotonic(), asyncio.create_task(self._own_answer(method, params))
        return msgspec.msgpack.decode(await asyncio.shield(self._answers[key][1]))

    async def _own_answer(self, method: str, params: object) -> bytes:
        return msgspec.msgpack.encode(await self._methods[method](self._link, params))

    async def run(self) -> None:
        """Gossips as healthy members do. Each host tells its view of the network once, and its probes once a minute."""
        for second in range(sys.maxsize):
            self._mesh.ping()
            self._mesh.load()
            if second % REPORT_EVERY_S == 0:
                self._report(second)
            await asyncio.sleep(1)

    def _report(self, second: int) -> None:
        if (running := self._mesh.node.workload.checks._running) is None:
            return
        node, news = running.loop.node, dict[str, Update]()
        for number, member in enumerate(self._mesh.members):
            if (key := id_text(member.key.id)) not in node.views:
                news[key] = Update((1, second), HostView((f"10.0.{number // 250}.{number % 250 + 1}/16",)))
        for number, (name, status) in enumerate(node.aggregator.statuses.items()):
            if (
                status.target is not None
                and (second // REPORT_EVERY_S + number) % (60 // REPORT_EVERY_S) == 0
            ):
                result = Probed(status.target.stamp, 0, False, 1.0, "200", "127.0.0.1")
                for key in set(status.probers) - {running.loop.me}:
                    news.setdefault(key, Update((1, second))).results[name] = result, 0
        for key, each in news.items():
            self._mesh.sent_bytes += len(CHECK_UPDATE.name)  # about the size of the answer
            running.loop.receive(key, each)


async def _play(place: Path, size: int) -> None:
    loop, ended, weight = asyncio.get_running_loop(), asyncio.Event(), probers._weight
    loop.add_signal_handler(signal.SIGTERM, ended.set)
    # so the real agent is one of those that keep the checks
    probers._weight = lambda subject, host: (
        b"" if (subject, host.name) == ("keepers", "me") else weight(subject, host)
    )
    async with fake_mesh(place, size) as mesh:
        playing = asyncio.create_task(PlayedHosts(mesh).run())
        loop.add_reader(
            0, lambda: print(mesh.sent_bytes, flush=True) if sys.stdin.readline() else ended.set()
        )
        await ended.wait()
        playing.cancel()


if __name__ == "__main__":
    asyncio.run(_play(Path(sys.argv[1]), int(sys.argv[2])))
