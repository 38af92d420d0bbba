"""Serves simulated meshes to an operator's home: `python -m bench.simulated_meshes HOME MESHES HOSTS`.

Each mesh is a real SSH listener on loopback, so `qd` runs unchanged. Its responses are those of one real agent, recorded at
the start and repeated for every host. The process prints `ready`, and ends when its stdin closes.
"""

import asyncio
import itertools
import random
import socket
import sys
from collections.abc import AsyncIterator
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Any

import msgspec

from agent.mesh.network.call_params import ROWS_PER_FRAME
from agent.protocol.api.lists import ListResponse
from agent.protocol.api.nodes import Hello
from agent.protocol.api.watch import WatchFrame
from agent.protocol.lists import LISTS
from agent.protocol.lists.list_spec import ListSpec, Row
from agent.protocol.lists.listing import Listing
from agent.protocol.lists.nodes import ListedNode
from agent.system.home import Home, make_identity
from agent.system.runtime.event_log import wall_ms
from bench.meshes import booted
from discovery.identity import Identity, id_text
from discovery.links import Handler, Link, Listener, Login
from discovery.member import Addr, addr_text
from discovery.swim.load_reports import FRESH_S
from discovery.wire import PAST_SAMPLES
from tui.client.all_nodes import first_frame
from tui.demo.demo_fleet import LOOPBACK
from tui.keys.known_hosts import KnownHost, KnownHosts

FRAMES_PER_S = 2
"""An agent sends a probe and receives one each second, and either updates a row."""
STATE_CHANGE_INTERVAL_S = 100
"""Mean time between two state changes in one mesh."""
CHECKS_PER_MESH = 10


def host_name(mesh: str, number: int) -> str:
    return f"{mesh}-h{number:03d}"


@dataclass(frozen=True)
class Recording:
    """Responses of a real agent."""

    hello: Hello
    frame: WatchFrame
    disk: Row
    chain: Row


async def record_agent() -> Recording:
    async with booted("recorded=gateway:1") as fleet:
        client = fleet.nodes[0].client
        assert client is not None
        disks = await client.fetch(LISTS["disks"])
        chains = await client.fetch(LISTS["chains"])
        return Recording(client.hello, await first_frame(client), disks.rows[0].data, chains.rows[0].data)


class SimulatedMesh:
    """The agent that answers for one mesh. `directory` has a row for each mesh, and is shared by all."""

    def __init__(self, name: str, size: int, recording: Recording, directory: list[Row]) -> None:
        self._name = name
        self._recording = recording
        self._directory = directory
        self._rng = random.Random(name)
        self._key = Identity.from_seed(self._rng.randbytes(32))
        self._socket = socket.create_server((LOOPBACK, 0))
        self._addr: Addr = self._socket.getsockname()
        self._hosts = [self._host_row(number) for number in range(size)]
        self._me = {"id": id_text(self._key.id), "name": host_name(name, 0), "mesh": name}
        self._hosts[0]["id"] = self._me["id"]
        self._lists = self._list_rows()

    async def serve(self, home: Home, operator: Identity) -> Listener:
        """Starts to listen, and adds this mesh to the directory and to the known hosts of `home`."""
        methods: dict[str, Handler] = {
            "hello": self._hello,
            "nodes": self._nodes,
            "meshes": self._meshes,
            "watch": self._watch,
        }
        for spec in LISTS.values():
            methods[spec.name] = partial(self._whole_list if spec.single_key else self._streamed_list, spec)

        def authorise(key_line: str, username: str, addr: Addr) -> Login:
            return Login("op", None, operator.pub, "", "admin", key_line)

        self._directory.append(self._directory_row())
        agent = KnownHost(mesh=self._name, name=self._me["name"], id=self._me["id"], pub=self._key.pub)
        KnownHosts(home).update(agent, [ListedNode.decode(row) for row in self._hosts])
        return await Listener.start(self._socket, host_key=self._key, authorise=authorise, methods=methods)

    # --- rows

    def _host_row(self, number: int) -> Row:
        return {
            **self._recording.frame["rows"][0],
            "id": self._rng.randbytes(8).hex(),
            "name": host_name(self._name, number),
            "mesh": self._name,
            "addr": addr_text(self._addr) if number == 0 else None,  # the others can't be dialled
            "state": "alive",
            "source": "gossip",
            "reason": None,
            "causes": [],
            "period_ms": round(FRESH_S * 1000),
            "daemons": {"running": 1, "total": 1},
            "history": [self._rng.randrange(1000) for _ in range(PAST_SAMPLES)],
        }

    def _directory_row(self) -> Row:
        recorded = self._recording.frame["meshes"][0]
        counts = dict.fromkeys(recorded["hosts"] or (), 0) | {
            "total": len(self._hosts),
            "alive": len(self._hosts),
        }
        publisher = {key: self._hosts[0][key] for key in ("id", "name", "addr")}
        own = {"mesh": self._name, "publisher": publisher, "nodes": counts, "hosts": counts}
        return {**recorded, **own, "home": False, "listed": False, "expires_in_ms": 8000, "reason": None}

    def _mesh_rows(self) -> list[Row]:
        own = self._directory_row() | {"home": True, "listed": None}
        return [own, *(row for row in self._directory if row["mesh"] != self._name)]

    def _list_rows(self) -> dict[str, list[Row]]:
        """Returns the healthy rows of each list: a daemon, two disks and a chain for each host, and some checks."""
        lists: dict[str, list[Row]] = {name: [] for name in LISTS}

        def add(name: str, row: Row) -> None:
            typed = msgspec.convert({**row, "mesh": self._name}, LISTS[name].row)
            lists[name].append(msgspec.to_builtins(typed))

        for host in self._hosts:
            node = {"node": host["name"], "node_id": host["id"]}
            add("daemons", {**node, "name": "web", "state": "running", "pid": 1000, "restarts": 0})
            add("chains", {**self._recording.chain, "name": f"node/{host['name']}"})
            for mount in ("/", "/var"):
                add(
                    "disks",
                    {**self._recording.disk, **node, "machine": host["id"], "mount": mount, "state": "ok"},
                )
        for number in range(CHECKS_PER_MESH):
            add(
                "checks",
                {"name": f"check-{number}", "kind": "http", "target": f"http://{LOOPBACK}/", "state": "up"},
            )
        return lists

    def _changed_rows(self, frame_number: int) -> list[Row]:
        # An agent requests the metrics of all its hosts in one batch.
        is_batch_due = frame_number % round(FRESH_S * FRAMES_PER_S) == 0
        rows = list(self._hosts) if is_batch_due else [self._rng.choice(self._hosts)]
        for row in rows:
            row["cpu"] = round(self._rng.random(), 3)
        is_state_change_due = self._rng.randrange(STATE_CHANGE_INTERVAL_S * FRAMES_PER_S) == 0
        if is_state_change_due:
            flapping = self._hosts[-1]
            flapping["state"] = "degraded" if flapping["state"] == "alive" else "alive"
            rows.append(flapping)
        return rows

    # --- methods

    async def _hello(self, link: Link, params: object) -> Row:
        return {**self._recording.hello, **self._me, "role": "admin", "wall_ms": wall_ms()}

    async def _meshes(self, link: Link, params: object) -> Row:
        return {"meshes": self._mesh_rows()}

    async def _nodes(self, link: Link, params: object) -> AsyncIterator[Row]:
        yield {"rows": [{**row, "history": None} for row in self._hosts], "answered_by": self._me["name"]}

    async def _whole_list(self, spec: ListSpec[Any], link: Link, params: object) -> Row:
        return {spec.single_key: self._lists[spec.name]}

    async def _streamed_list(
        self, spec: ListSpec[Any], link: Link, params: object
    ) -> AsyncIterator[ListResponse]:
        for part in Listing(self._lists[spec.name]).parts(ROWS_PER_FRAME):
            yield part

    async def _watch(self, link: Link, params: object) -> AsyncIterator[Row]:
        recorded = self._recording.frame
        self._hosts[-1]["state"] = "alive"
        own = {"me": {**recorded["me"], **self._me}, "rows": self._hosts, "meshes": self._mesh_rows()}
        yield {**recorded, **own, "at_ms": wall_ms(), "events": []}
        for number in itertools.count(1):
            await asyncio.sleep(1 / FRAMES_PER_S)
            frame: Row = {
                "full": False,
                "more": False,
                "at_ms": wall_ms(),
                "rows": self._changed_rows(number),
            }
            if number % FRAMES_PER_S == 0:
                frame["meshes"] = self._mesh_rows()
            yield frame


async def _serve(root: Path, meshes: int, hosts: int) -> None:
    home = Home.open(root)
    operator = make_identity(home.operator_key_file, "benchmark")
    recording = await record_agent()
    directory: list[Row] = []
    listeners = []
    for number in range(meshes):
        mesh = SimulatedMesh(f"site{number:02d}", hosts, recording, directory)
        listeners.append(await mesh.serve(home, operator))
    print("ready", flush=True)
    await asyncio.to_thread(sys.stdin.read)
    for listener in listeners:
        await listener.close()


if __name__ == "__main__":
    asyncio.run(_serve(Path(sys.argv[1]), int(sys.argv[2]), int(sys.argv[3])))
