"""Many meshes: time until a change in one is on a console of another, and the cost of following them.

Real agents on loopback, started as in the demo. A time runs from before the op is sent until its frame has arrived at
a client of the console's agent, so it includes the op.
"""

import asyncio
import os
import signal
import time
from collections.abc import AsyncIterator, Callable, Iterator
from contextlib import asynccontextmanager
from typing import Any

import psutil

from agent.protocol.api.lists import Row
from bench.figures import Figure
from bench.fleet import Hangar, wait_until_calm
from tui.client.client import Client
from tui.client.dial.connect import attach_entry
from tui.demo.demo_fleet import Fleet, FleetNode
from tui.demo.fleet_plan import parse_plan
from tui.keys.signers import find_signer
from tui.ops.sender import OpSender

BAR_MS = 250.0
SEEN_LIMIT_S = 30.0
REST_S = 15.0


def measure(hangar: Hangar) -> Iterator[Figure]:
    meshes, runs = hangar.runs(10, 3), hangar.runs(20, 3)
    yield from asyncio.run(_changes(meshes, runs))
    for count in (2, 5, 10) if meshes == 10 else (2,):
        yield asyncio.run(_backbone(count, hangar.runs(5, 2)))


@asynccontextmanager
async def booted(plan: str) -> AsyncIterator[Fleet]:
    fleet = Fleet.in_home(parse_plan(plan), None, lambda line: None)
    try:
        await fleet.boot()
        yield fleet
    finally:
        await fleet.stop()


class Seen:
    """The rows of one `watch` stream, and when each last came."""

    def __init__(self, client: Client) -> None:
        self.client = client
        self.rows: dict[str, Row] = {}
        self.publishers: dict[str, Any] = {}
        self.news = asyncio.Event()

    async def follow(self) -> None:
        async for frame in self.client.watch(None, events=0):
            self.rows.update({str(row["id"]): row for row in frame["rows"]})
            for node in frame["gone"]:
                self.rows.pop(node, None)
            for mesh in frame.get("meshes", ()):
                self.publishers[mesh["mesh"]] = mesh["publisher"]["id"]
            self.news.set()

    async def until(self, held: Callable[[], bool]) -> float:
        """Waits until the condition holds, and returns when the frame was read."""
        async with asyncio.timeout(SEEN_LIMIT_S):
            while not held():
                self.news.clear()
                await self.news.wait()
        return time.perf_counter()


async def _changes(meshes: int, runs: int) -> list[Figure]:
    plan = "m0=console:1,gateway:1,compute:3 " + " ".join(
        f"m{k}=gateway:2,compute:3" for k in range(1, meshes)
    )
    async with booted(plan) as fleet:
        console = next(n for n in fleet.nodes if n.kind == "console")
        assert console.entry is not None
        client = await attach_entry(fleet.home, console.entry)
        seen = Seen(client)
        following = asyncio.create_task(seen.follow())
        try:
            sender = OpSender(client, await find_signer(fleet.home, None))
            everybody = {n.id for n in fleet.nodes}
            await seen.until(lambda: everybody <= seen.rows.keys())
            await asyncio.to_thread(wait_until_calm)
            of = f"{meshes} meshes of 5 nodes"
            figures = [await _ops(fleet, seen, sender, runs, of)]
            figures += await _takeovers(fleet, seen, sender, of)
            return figures
        finally:
            following.cancel()
            await asyncio.gather(following, return_exceptions=True)
            await client.close()


async def _ops(fleet: Fleet, seen: Seen, sender: OpSender, runs: int, of: str) -> Figure:
    targets = [n for n in fleet.nodes if n.kind == "compute" and n.mesh != "m0"]
    samples = []
    for run in range(runs):
        target = targets[run % len(targets)]
        # A resumed node may still be degraded by the CPU load from the start of all agents.
        for verb, states in (("drain", {"draining"}), ("resume", {"alive", "degraded"})):
            await asyncio.sleep(0.3)
            began = time.perf_counter()
            answer = asyncio.create_task(sender.act(verb, target.id))
            at = await seen.until(lambda t=target, s=states: seen.rows[t.id]["state"] in s)  # type: ignore[misc]
            assert (await answer)["result"] in ("done", "accepted")
            samples.append((at - began) * 1000)
    return Figure(f"change in one mesh → console of another, {of}", "ms", samples, BAR_MS, note="op included")


async def _takeovers(fleet: Fleet, seen: Seen, sender: OpSender, of: str) -> list[Figure]:
    """Ends the publisher of one mesh after the other, each in another way, and measures until the console shows the
    next one."""
    figures = []
    for number, (how, bar) in enumerate(
        (("goodbye", 500.0), ("update", 500.0), ("SIGKILL", 7000.0), ("SIGSTOP", 7000.0))
    ):
        samples = []
        for mesh in [m for m, _ in fleet.plan[1:]][number::4][:3]:
            holder = next(n for n in fleet.nodes if n.id == seen.publishers[mesh])
            began = time.perf_counter()
            ending = asyncio.create_task(_end(holder, how, sender))
            at = await seen.until(lambda m=mesh, h=holder: seen.publishers[m] not in (None, h.id))  # type: ignore[misc]
            await ending
            samples.append((at - began) * 1000)
            if how == "SIGSTOP":
                os.kill(holder.pid, signal.SIGCONT)
        if samples:
            figures.append(Figure(f"{how} of the publisher → another is shown, {of}", "ms", samples, bar))
    return figures


async def _end(node: FleetNode, how: str, sender: OpSender) -> None:
    if how == "goodbye":
        await sender.act("kill", node.id)
    elif how == "update":
        await sender.act("update", node.id)
    else:
        os.kill(node.pid, signal.SIGKILL if how == "SIGKILL" else signal.SIGSTOP)


async def _knows(client: Client, meshes: int) -> None:
    while True:
        if len(await client.meshes()) == meshes:
            return
        await asyncio.sleep(0.2)


async def _backbone(meshes: int, runs: int) -> Figure:
    """Measures all loopback traffic while meshes of one gateway each are idle: backbone and following over SSH."""
    async with booted(" ".join(f"m{k}=gateway:1" for k in range(meshes))) as fleet:
        clients = [await attach_entry(fleet.home, n.entry) for n in fleet.nodes if n.entry is not None]
        async with asyncio.timeout(SEEN_LIMIT_S):
            for client in clients:
                await _knows(client, meshes)
        for client in clients:
            await client.close()
        await asyncio.sleep(5.0)
        samples = []
        for _ in range(runs):
            before = psutil.net_io_counters(pernic=True)["lo"].bytes_sent
            await asyncio.sleep(REST_S / runs)
            sent = psutil.net_io_counters(pernic=True)["lo"].bytes_sent - before
            samples.append(sent / (REST_S / runs) / meshes)
    return Figure(
        f"backbone at rest, {meshes} meshes of one gateway",
        "B/s a mesh",
        samples,
        None,
        note="UDP, SSH, headers",
    )
