"""Launch of a node: its parts begin to run, the SSH server first and gossip last."""

from __future__ import annotations

import asyncio
import contextlib
import grp
import logging
import os
import pwd
import socket
import struct
from collections.abc import Mapping
from functools import partial
from pathlib import Path
from typing import Any

from agent.context.node_context import NodeContext
from agent.core.api.gossip import NoteName
from agent.mesh.network.clock_skew import ClockSkew
from agent.mesh.network.connections import SyncNotes
from agent.mesh.network.duplicate_identity import refuse_duplicate
from agent.mesh.network.scope_sockets import ScopeSockets
from agent.node.component_stack import ComponentStack
from agent.node.components import Parts
from agent.node.member_events import MemberEvents
from agent.node.subscriptions import subscribe
from agent.node.upkeep import stop_at_end_of_stdin, upkeep_loops
from agent.process.home.host_home import GROUP, SOCKETS
from agent.process.host_text import host_text
from agent.process.systemd_unit import HOME
from agent.process.tasks import Tasks, report_errors
from agent.programs.handlers.order_pickup import OrderPickup
from discovery.error_log import log_gathered_errors
from discovery.identity import id_text
from discovery.links import Handler, Link, Login, link_over_socket
from discovery.member import addr_text

logger = logging.getLogger(__name__)

LINKS_MAX = 32
FOLDER_MODE, SOCKET_MODE = 0o750, 0o660


class GroupSocket:
    """Serves the node's methods on a socket in `folder`, to members of that folder's group. They need no key, have the role
    `observe`, and can't send signed commands."""

    def __init__(self, context: NodeContext, folder: Path = SOCKETS) -> None:
        self._context = context
        self._path = folder / f"{id_text(context.id)}.sock"
        self._links: set[Link] = set()
        self._listening: socket.socket | None = None
        self._tasks = Tasks("group socket")

    def begin(self, methods: Mapping[str, Handler]) -> None:
        """Opens the socket if this is the agent of a host that has the group."""
        if os.geteuid() != 0 or str(self._context.home.root) != HOME:
            return
        try:
            self.open(methods, grp.getgrnam(GROUP).gr_gid)
        except KeyError:
            return  # `qd deploy` makes the group
        except OSError as error:
            self._context.events.emit("login.refused", reason=f"{self._path}: {error.strerror}")

    def open(self, methods: Mapping[str, Handler], group: int) -> None:
        """Listens on the socket, for this user and the group."""
        folder = self._path.parent
        folder.mkdir(exist_ok=True)
        os.chown(folder, -1, group)
        folder.chmod(FOLDER_MODE)
        self._path.unlink(missing_ok=True)
        listening = socket.socket(socket.AF_UNIX, socket.SOCK_STREAM)
        listening.bind(str(self._path))
        os.chown(self._path, -1, group)
        self._path.chmod(SOCKET_MODE)
        listening.setblocking(False)
        listening.listen()
        self._listening = listening
        self._tasks.keep_running(lambda: self._accept(listening, methods))

    async def _accept(self, listening: socket.socket, methods: Mapping[str, Handler]) -> None:
        while True:
            sock, _ = await asyncio.get_running_loop().sock_accept(listening)
            if len(self._links) >= LINKS_MAX:
                sock.close()
                continue
            login = Login("op", None, None, f"user {_user_of(sock)}", "observe", "")
            link = await link_over_socket(sock, login, ("127.0.0.1", 0), methods=methods, dialled=False)
            self._links.add(link)
            link.on_close(lambda link=link: self._links.discard(link))  # type: ignore[misc]

    async def close(self) -> None:
        if self._listening is not None:
            await self._tasks.close()
            self._listening.close()
            results = await asyncio.gather(*(link.close() for link in self._links), return_exceptions=True)
            log_gathered_errors(logger, "closing local links", results)
            with contextlib.suppress(OSError):
                self._path.unlink()


def _user_of(sock: socket.socket) -> str:
    """Returns the name of the user who has connected."""
    peer = sock.getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED, struct.calcsize("3i"))
    uid = struct.unpack("3i", peer)[1]
    try:
        return host_text(pwd.getpwuid(uid).pw_name)
    except KeyError:
        return str(uid)


async def launch(parts: Parts, stack: ComponentStack) -> None:
    """Has the node listen, decide and gossip. LocalError when it can't."""
    base, gossip, network = parts.base, parts.gossip, parts.network
    context, name_of = base.context, gossip.names.name_of
    member_events = MemberEvents(
        context,
        gossip.pool,
        base.life,
        network.connections,
        network.seeds.peer_cache,
        parts.api.rows,
        parts.api.code,
        name_of,
    )
    workload = parts.workload
    orders = OrderPickup(
        context,
        gossip.swim,
        workload.engine,
        chains=workload.chains,
        assignments=workload.assignments,
        handlers=workload.ops.applier,
    )
    subscribe(parts, member_events, orders)
    stack.add(workload.host_failures)
    base.tasks.of("reports").guard(workload.host_failures.begin)(
        base.life, network.federation.inventory.uptimes_ms
    )
    _listen(parts, stack)
    base.times.end_step("listener")
    base.run_files.write(context)
    stack.add(orders)
    orders.begin()
    await _begin_work(parts, stack)
    base.times.end_step("engine")

    stack.add(parts.workload.vitals)
    stack.add(base.tasks)
    gossip.pool.start()
    base.tasks.of("federation").retrying(network.federation.start)()
    base.tasks.of("seeds").retrying(network.seeds.start)()
    base.times.end_step("gossip")
    workload.vitals.start()
    for loop in upkeep_loops(parts, member_events):
        base.tasks.of("upkeep").keep_running(loop)
    for name, work in (
        ("addresses", partial(network.advertised.await_bind, base.life)),
        ("addresses", network.advertised.watch),
        ("names", network.name_conflicts.run),
        ("keys", network.keys.run),
        ("operators", workload.access.copied_lines.run),
        ("chains", workload.chains.replicas.run),
        ("chains", workload.chains.follow_admin_chain),
        ("copies", workload.chains.users.run),
        ("secrets", workload.secrets.run),
        ("services", workload.failed_services.run),
        ("patches", workload.patches.run),
        ("disks", workload.disks.run),
        ("changes", parts.api.methods.changes.tracker.run),
    ):
        base.tasks.of(name).keep_running(work)
    if gossip.swim.local.record.is_host:  # on a laptop it is read only when somebody asks
        base.tasks.of("hardware").keep_running(workload.hardware.run)
    if (addr := context.settings.metrics) is not None:  # only now, with the spec, are the tokens known
        metrics = Tasks("metrics")
        stack.add(metrics)
        metrics.keep_running(lambda: parts.api.methods.exporter().serve(addr))
    if context.settings.stdin_goodbye:
        stop_at_end_of_stdin(base.life)
    context.events.emit(
        "node.ready", steps=base.times.steps, addr=addr_text(context.local_addr), build=context.build
    )


def _listen(parts: Parts, stack: ComponentStack) -> None:
    """Opens the SSH server, and serves the same methods on links that this node dials."""
    network, workload, api = parts.network, parts.workload, parts.api
    methods = api.methods.table()
    clock = ClockSkew(
        lambda: parts.gossip.swim.present, workload.engine.set_clock_problem, parts.base.context.start_ms
    )
    notes: dict[NoteName, SyncNotes] = {
        "ring": ContainedNotes("keys", network.keys),
        "chains": ContainedNotes("chains", workload.chains),
        "data": ContainedNotes("copies", workload.data),
        "hosts": ContainedNotes("inventory", network.federation.inventory_sync),
        "meshes": ContainedNotes("federation", network.federation.watch.sync),
        "clock": ContainedNotes("clock", clock),
    }
    sessions = api.methods.exec_sessions
    tasks = parts.base.tasks
    tasks.of("commands").guard(sessions.begin)()
    tasks.of("undo").retrying(sessions.begin_changes)()
    # Links carry calls to all other parts, so they are closed before those. Links of clients go first: a node without
    # its links to the others would report them as silent.
    for part in (network.connections, network.router, api.relay, api.listener, sessions, api.link_auth):
        stack.add(part)
    network.connections.serve(methods, notes)
    api.listener.serve(methods)
    if (scope := parts.base.context.bind_scope) is not None:
        sockets = ScopeSockets(parts.base.context, scope, parts.gossip.port, api.listener, network.advertised)
        stack.add(sockets)
        sockets.begin()
    group_socket = GroupSocket(parts.base.context)
    stack.add(group_socket)
    tasks.of("group socket").retrying(group_socket.begin)(methods)


async def _begin_work(parts: Parts, stack: ComponentStack) -> None:
    """Starts the engine, and gives it the daemons, chains and artifacts that are on this host."""
    context, workload = parts.base.context, parts.workload
    engine, assignments, chains, data = workload.engine, workload.assignments, workload.chains, workload.data
    for part in (
        parts.network.federation,
        engine,
        data,
        assignments,
        parts.api.methods.alerts,
        workload.checks,
        workload.jobs,
    ):
        stack.add(part)
    await engine.begin(assignments, data)
    parts.base.failures.begin(engine)
    own_addrs, link_auth = parts.gossip.swim.local.record.addrs, parts.api.link_auth
    await refuse_duplicate(context, own_addrs, lambda: link_auth.own_calls)
    tasks = parts.base.tasks
    await tasks.of("chains").begin(chains.begin)
    await tasks.of("placement").begin(assignments.begin)
    tasks.of("copies").retrying(data.start)()
    tasks.of("copies").retrying(chains.users.begin)(data)
    tasks.of("jobs").retrying(workload.jobs.begin)()
    engine.runtime.install_scorer(data.scorer)


class ContainedNotes:
    """The notes of one part, whose errors are reported as its failures: members are exchanged whatever a part does."""

    def __init__(self, part: str, notes: SyncNotes) -> None:
        self._part = part
        self._notes = notes

    def note(self) -> Any:
        """Returns the part's note; None, as from a node without that part, if it fails."""
        with report_errors(self._part):
            return self._notes.note()
        return None

    def heard(self, node: int, note: Any, *, act: bool = False) -> None:
        with report_errors(self._part):
            self._notes.heard(node, note, act=act)
