"""A fake agent for tests: a real listener with fixed answers, in a thread with its own event loop.

It looks like a node of a home, because its run entry has the pid of a living process (this one).
"""

import asyncio
import base64
import os
import socket
import threading
import time
from collections.abc import AsyncIterator, Callable
from functools import partial
from typing import Any

import msgspec
import psutil

from agent.mesh.admission.bootstrap import create_mesh
from agent.protocol.lists import LISTS
from agent.protocol.ops.message import decode_op
from agent.system.home import Home, RunEntry, read_identity
from discovery import sshsig
from discovery.errors import Refused
from discovery.identity import Identity, id_text
from discovery.links import Link, Listener, Login
from discovery.member import Addr
from discovery.versions import LEVEL
from tui.client.dial import reconnect

BUILD = "0123456789ab"


def row(name: str, node: str, *, mesh: str = "alpha", state: str = "alive", **more: Any) -> dict[str, Any]:
    """Returns a row with every key of `qd nodes`."""
    return {
        "id": node,
        "name": name,
        "mesh": mesh,
        "kind": more.pop("kind", "broker"),
        "state": state,
        "since_ms": 61_000,
        "source": "gossip",
        "cpu": 0.5,
        "mem": None,
        "disk": 0.25,
        "rtt_ms": 0.4,
        "addr": "127.0.0.1:1",
        "build": BUILD,
        "fresh": True,
        "wire": 1,
        "maintenance": "active",
        "maintenance_until_ms": None,
        "cordoned": False,
        "daemons": {"running": 0, "total": 0},
        "failures": 0,
        "last_seen_ms": 200,
        "tags": {},
        "evidence": None,
        "incarnation": 1,
        "host": None,
        "os": None,
        "uptime_ms": None,
        "away": False,
        "workstation": False,
        "level": LEVEL,
        "max_role": None,
        "restriction": None,
        "read_only": False,
        "behind_nat": None,
        "causes": None,
        **more,
    }


class CannedAgent:
    """Gives fixed answers like the agent `name` of a home. A test may change `rows`, `on_op` and `skew_ms` while it
    runs."""

    def __init__(
        self, home: Home, name: str, *, mesh: str = "alpha", kind: str = "gateway", listed: bool = True
    ) -> None:
        self.home = home
        self.identity = Identity.generate()
        self.id = id_text(self.identity.id)
        self.name = name
        self.mesh = mesh
        self.kind = kind
        self.listed = listed
        self.rows: list[dict[str, Any]] = [row(name, self.id, mesh=mesh, kind=kind, source="self")]
        self.events: list[dict[str, Any]] = []
        self.ops: list[dict[str, Any]] = []
        self.logins: list[tuple[str, str]] = []
        self.refuse_login = False
        self.stall_hello_s = 0.0
        self.skew_ms = 0
        self.level = LEVEL
        self.on_op: Callable[[dict[str, Any]], dict[str, Any]] = lambda op: {
            "op_id": op["op_id"],
            "result": "done",
            "state": "leaving",
        }
        self.frames: list[dict[str, Any]] = []
        self.more_methods: dict[str, Any] = {}
        self.daemons: list[dict[str, Any]] = []
        self.replicas: list[dict[str, Any]] = []
        self.absent: list[dict[str, Any]] = []
        """Daemons that no living node reports."""
        self.failures: list[dict[str, Any]] = []
        self.silent: list[str] = []
        self.lines: list[dict[str, Any]] = []
        self.asked_logs: list[dict[str, Any]] = []
        self.list_delay_s = 0.0
        self.port = 0

    def serve_lists(self, rows_by_list: dict[str, list[dict[str, Any]]]) -> None:
        """Serves these lists, each after `list_delay_s`. Call this before the agent starts."""
        for name, rows in rows_by_list.items():
            respond = partial(self._list_rows, rows)
            self.more_methods[name] = respond if LISTS[name].single_key else _as_stream(respond)

    async def _list_rows(self, rows: list[dict[str, Any]], link: Link, params) -> Any:
        await asyncio.sleep(self.list_delay_s)
        if params.get("nodes"):
            rows = [each for each in rows if each.get("node_id") in params["nodes"]]
        return {"rows": [each for each in rows if params.get("name") in (None, each.get("name"))]}

    @property
    def addr(self) -> str:
        return f"127.0.0.1:{self.port}"

    def __enter__(self) -> CannedAgent:
        self._patience_s, reconnect.RECONNECT_TIMEOUT_S = reconnect.RECONNECT_TIMEOUT_S, 0.0
        self._loop = asyncio.new_event_loop()
        self._thread = threading.Thread(target=self._loop.run_forever, daemon=True)
        self._thread.start()
        asyncio.run_coroutine_threadsafe(self._start(), self._loop).result(10)
        if self.listed:
            self.home.run.mkdir(parents=True, exist_ok=True)
            self._run_file.write_bytes(msgspec.json.encode(self.entry))
        return self

    def __exit__(self, *_: object) -> None:
        reconnect.RECONNECT_TIMEOUT_S = self._patience_s
        self._run_file.unlink(missing_ok=True)
        asyncio.run_coroutine_threadsafe(self._listener.close(), self._loop).result(10)
        self._loop.call_soon_threadsafe(self._loop.stop)
        self._thread.join(60)
        self._loop.close()

    @property
    def entry(self) -> RunEntry:
        return RunEntry(
            pid=os.getpid(),
            start=psutil.Process().create_time(),
            id=self.id,
            pub=base64.b64encode(self.identity.pub).decode(),
            name=self.name,
            mesh=self.mesh,
            kind=self.kind,
            addr=f"127.0.0.1:{self.port or 1}",
            build=BUILD,
        )

    @property
    def _run_file(self) -> Any:
        return self.home.run_file(self.mesh, self.name)

    async def _start(self) -> None:
        sock = socket.socket()
        sock.bind(("127.0.0.1", self.port))
        self.port = sock.getsockname()[1]
        self._listener = await Listener.start(
            sock,
            host_key=self.identity,
            authorise=self._authorise,
            methods={
                "hello": self._hello,
                "nodes": self._nodes,
                "node": self._node,
                "events": self._events,
                "meshes": self._meshes,
                "resolve": self._resolve,
                "challenge": self._challenge,
                "op": self._op,
                "watch": self._watch,
                "follow": self._follow,
                "doctor": self._doctor,
                "others_events": self._others_events,
                "alert_rules": self._alert_rules,
                "checks": _as_stream(partial(self._list_rows, [])),
                "service_log": self._service_log,
                **self.more_methods,
                "daemons": self._daemons,
                "failures": self._failures,
                "daemon_log": self._daemon_log,
                "unconfirmed": self._unconfirmed,
            },
        )

    def _authorise(self, line: str, username: str, peer: Addr) -> Login | None:
        self.logins.append((username, line))
        if self.refuse_login:
            return None
        return Login("home" if username == "home" else "op", None, None, "SHA256:x", "admin", line)

    async def _hello(self, link: Link, params) -> Any:
        await asyncio.sleep(self.stall_hello_s)
        return {
            "id": self.id,
            "name": self.name,
            "mesh": self.mesh,
            "kind": self.kind,
            "build": BUILD,
            "wire": 1,
            "level": self.level,
            "state": "alive",
            "role": "admin",
            "wall_ms": int(time.time() * 1000) + self.skew_ms,
            "nonce": "0" * 32,
            "key": "",
        }

    async def _nodes(self, link: Link, params) -> Any:
        if params.get("mesh") not in (None, self.mesh):
            raise Refused("unknown_mesh", f"mesh {params['mesh']}: not known to {self.name}")
        away = {"count": 0, "named": []}
        yield {"rows": self.rows, "answered_by": self.name, "meshes": [self.mesh], "away": away}

    async def _node(self, link: Link, params) -> Any:
        found = next(r for r in self.rows if r["id"] == params["id"])
        reported = [daemon for daemon in self.daemons if daemon.get("node") == found["name"]]
        page = {"node": found, "answered_by": self.name, "age_ms": 200, "why": self.events}
        return {**page, "daemons": reported, "replicas": self.replicas}

    async def _events(self, link: Link, params) -> Any:
        yield {"events": self.events[-params["limit"] :] if params["limit"] else []}

    async def _others_events(self, link: Link, params) -> Any:
        return {"events": [], "next": 0, "answered_by": self.name}

    async def _alert_rules(self, link: Link, params) -> Any:
        return {"rules": []}

    async def _meshes(self, link: Link, params) -> Any:
        publisher = {"id": None, "name": None, "addr": None}
        return {"meshes": [{"mesh": self.mesh, "publisher": publisher, "nodes": {"total": len(self.rows)}}]}

    async def _resolve(self, link: Link, params) -> Any:
        text = params["name"]
        if text == "ghost":
            raise Refused("gone", "ghost: left 12 s ago")
        exact = [r for r in self.rows if text in (r["name"], r["id"])]
        fits = exact or [r for r in self.rows if r["name"].startswith(text) or r["id"].startswith(text)]
        if len(fits) > 1:
            raise Refused(
                "ambiguous", f"{text}: could be {', '.join(r['name'] for r in fits)}; write more of the name"
            )
        if not fits:
            raise Refused("unknown", f"{text}: no such node")
        return {key: fits[0][key] for key in ("id", "name", "mesh", "state")}

    async def _challenge(self, link: Link, params) -> Any:
        found = next(r for r in self.rows if r["id"] == params["target"])
        return {
            "nonce": "ab" * 16,
            "wall_ms": int(time.time() * 1000) + self.skew_ms,
            "mesh": found["mesh"],
            "name": found["name"],
            "level": found["level"],
            "route": "local" if params["target"] == self.id else "direct",
            "max_role": "admin",
            "ssh_port": 22,
            "key": self.identity.pub.hex(),
            "updating": False,
        }

    async def _op(self, link: Link, params) -> Any:
        signer = sshsig.verify(params["message"], params["signature"], "quarterdeck-op")
        op = decode_op(params["message"])
        seen = {**msgspec.to_builtins(op.message), "verb": op.verb, "signer": signer.fingerprint}
        self.ops.append(seen)
        return {**self.on_op(seen), "target": params["target"]}

    async def _watch(self, link: Link, params) -> AsyncIterator[Any]:
        for frame in self.frames:
            yield frame

    async def _follow(self, link: Link, params) -> AsyncIterator[Any]:
        for event in self.events:
            yield event

    async def _daemons(self, link: Link, params) -> Any:
        rows = [*self.daemons, *(self.absent if params.get("all") is True else [])]
        yield {"rows": rows, "silent": self.silent, "answered_by": self.name}

    async def _unconfirmed(self, link: Link, params) -> Any:
        refused = [{"node": "web-2", "code": "busy", "reason": "too many calls"}]
        return {"rows": [], "silent": ["web-1", "web-2"], "old_builds": ["web-3"], "refused": refused}

    async def _failures(self, link: Link, params) -> Any:
        for rows in [[failure] for failure in self.failures] or [[]]:
            yield {"rows": rows, "silent": self.silent, "answered_by": self.name}

    async def _daemon_log(self, link: Link, params) -> AsyncIterator[Any]:
        if params["daemon"] not in {daemon["name"] for daemon in self.daemons}:
            raise Refused("unknown", f"{params['daemon']}: no such daemon on this node")
        self.asked_logs.append(params)
        for line in self.lines[-params["limit"] :] if params["limit"] else []:
            yield line

    def _service_log(self, link: Link, params) -> AsyncIterator[Any]:
        return self._daemon_log(link, {**params, "daemon": params["name"]})

    async def _doctor(self, link: Link, params) -> Any:
        code = {"what": "code", "ok": False, "text": f"runs build {BUILD}, stale: build another is installed"}
        return {"checks": [code, {"what": "journal", "ok": True, "text": "journal intact"}], "hosts": {}}


def _as_stream(respond):
    async def stream(link, params):
        yield await respond(link, params)

    return stream


def home_with_meshes(path: Any, *meshes: str) -> Home:
    """Creates a home with the keys of these meshes."""
    home = Home.open(path)
    for mesh in meshes or ("alpha",):
        create_mesh(home, mesh)
    return home


def client_line(home: Home) -> str:
    """Returns the home's client key in the form that a login shows."""
    return read_identity(home.client_key_file, "client key").pub_openssh()
