"""First stage of a start: keys, the node's folder with its journal, sockets, event log."""

from __future__ import annotations

import asyncio
import base64
import contextlib
import os
import socket
import time
from functools import partial
from typing import Any

import msgspec

from agent.chain.journal.journal import LAST_PORT, Journal
from agent.context.host_settings import HostSettings
from agent.context.node_context import NodeContext
from agent.context.node_folder import NodeFolder
from agent.context.node_topics import NodeTopics
from agent.core.redaction import mask_fields
from agent.core.settings.config import Settings
from agent.exec.running_commands import spare_folder
from agent.mesh.admission.keyring import KeptKeys, KeyFile
from agent.node.agent_log import AgentLog
from agent.node.component_failures import ComponentFailures
from agent.node.component_stack import ComponentStack
from agent.process import build_id
from agent.process.event_log import EventLog, LineWriter, wall_ms
from agent.process.home import Boot, Home, RunEntry, write_private
from agent.process.home.last_options import LastOptions
from agent.process.masking import Source
from agent.process.process_id import own_start
from agent.process.shutdown import Shutdown
from agent.process.system import addresses
from agent.process.system.bind_scope import LOOPBACK, BindScope
from agent.process.system.os_info import read_system_name
from agent.process.system.path_calls import call_on_path
from agent.process.tasks import Tasks
from discovery.errors import LocalError
from discovery.identity import id_text
from discovery.ip_mapping import ANY_ADDRESS
from discovery.member import addr_text
from discovery.udp_mux import bind_pair

DEFAULT_PORT = 7420


class RunFiles:
    """Run files of one node, which tell other processes of this home that it runs, and where. They are removed at its end;
    an update leaves them to the process that follows."""

    def __init__(self, settings: Settings, home: Home, life: Shutdown) -> None:
        self._mesh = settings.mesh
        self._home = home
        self._life = life
        self._name: str | None = None
        """Of the node, once the files are written."""

    def write(self, context: NodeContext) -> None:
        """Writes the files. LocalError when the disk refuses, unless the node has started read-only."""
        start = own_start()
        entry = RunEntry(
            pid=os.getpid(),
            start=start,
            boot=Boot.of(os.getpid(), start),
            id=id_text(context.id),
            pub=base64.b64encode(context.identity.pub).decode(),
            name=context.name,
            mesh=context.mesh,
            kind=context.settings.kind,
            addr=addr_text(context.local_addr),
            build=context.build,
            ends_with_console=context.settings.ends_with_console,
        )
        self._name = context.name
        options = LastOptions(context.settings.kind, context.settings.words)
        with contextlib.suppress(OSError):  # a full disk is reported below
            options.write(context.place.path)
        for path in self._home.run_files(self._mesh, context.name):
            try:
                write_private(path, msgspec.json.encode(entry) + b"\n")
            except OSError as error:
                if context.place.read_only:
                    continue  # the node is of use to other hosts all the same
                raise LocalError(
                    f"run file {path}: {error.strerror}; it needs a writable disk with free space"
                ) from error

    def close(self) -> None:
        """Removes the files, unless another process takes this one's place."""
        if self._name is None or self._life.replacing:
            return
        for path in self._home.run_files(self._mesh, self._name):
            with contextlib.suppress(OSError):
                path.unlink()


class StartTimes:
    """Steps of a start, each with the milliseconds from the beginning to its end."""

    def __init__(self) -> None:
        self._began = time.monotonic()
        self.steps: list[dict[str, Any]] = []

    def end_step(self, name: str) -> None:
        self.steps.append({"step": name, "ms": round((time.monotonic() - self._began) * 1000, 1)})


class NodeResources(msgspec.Struct, frozen=True):
    """Everything that the later stages need: keys, journal, sockets, event log."""

    context: NodeContext
    life: Shutdown
    tasks: Tasks
    """Background work of the parts that have no `close` of their own, each by `tasks.of(NAME)`."""
    failures: ComponentFailures
    times: StartTimes
    key_file: KeyFile
    kept_keys: KeptKeys
    udp: socket.socket
    tcp: socket.socket
    log: LineWriter
    run_files: RunFiles


async def open_resources(
    settings: Settings, home: Home, life: Shutdown, times: StartTimes, stack: ComponentStack
) -> NodeResources:
    """Opens the files and sockets of a node. LocalError when one can't be used, or the node runs already."""
    build = build_id.running_build()
    key_file = KeyFile(home.mesh_key_file(settings.mesh), settings.mesh)
    kept_keys = key_file.read(wall_ms())
    times.end_step("keys")

    folder = NodeFolder(settings, home)
    log = LineWriter()
    events = EventLog(
        folder.name,
        folder.identity.id,
        settings.mesh,
        form=settings.log,
        writer=log,
        mask=partial(mask_fields, Source.LOGGED_EVENT),
    )
    failures = ComponentFailures(events, lambda: life.stopping)
    AgentLog(events, failures.report_logged).install(settings.log_level)
    run_files = RunFiles(settings, home, life)
    stack.add(run_files)
    stack.add_log(events, log)
    stack.add(folder.journal)
    times.end_step("journal")

    host_settings = HostSettings(settings)
    address, bind_scope, awaited_name = await _read_bind(settings)
    settings = msgspec.structs.replace(settings, bind=address)
    udp, tcp = _bind(settings, folder.journal)
    port = tcp.getsockname()[1]
    folder.journal.set(LAST_PORT, port)
    times.end_step("sockets")

    spare = None
    with contextlib.suppress(OSError):
        spare = await call_on_path("XDG_RUNTIME_DIR", partial(spare_folder, folder.identity.id))
    context = NodeContext(
        settings=settings,
        host_settings=host_settings,
        home=home,
        place=folder,
        events=events,
        build=build,
        start_ms=folder.journal.next_start_ms(wall_ms()),
        local_addr=addresses.local_address(settings.bind, port),
        topics=NodeTopics(),
        system_name=await read_system_name(),
        spare_folder=spare,
        awaited_name=awaited_name,
        bind_scope=bind_scope,
    )
    events.restore(folder.load_events())
    for problem in folder.journal.problems:
        events.emit("journal.damaged", reason=problem)

    return NodeResources(
        context,
        life,
        Tasks("agent"),
        failures,
        times,
        key_file,
        kept_keys,
        udp=udp,
        tcp=tcp,
        log=log,
        run_files=run_files,
    )


async def _read_bind(settings: Settings) -> tuple[str, BindScope | None, str | None]:
    """Returns the address of the node's first sockets, its `bind_scope` and its `awaited_name`."""
    bind = settings.bind
    if (scope := BindScope.of(bind)) is not None:
        return LOOPBACK, scope, None
    if settings.kind == "console" or bind in ANY_ADDRESS:
        return bind, None, None
    address = await asyncio.to_thread(addresses.numeric_host, bind)
    if addresses.is_numeric((bind, 0)) or addresses.is_own(address):
        return address, None, None
    return LOOPBACK, BindScope(bind), bind


def _bind(settings: Settings, journal: Journal) -> tuple[socket.socket, socket.socket]:
    """Binds the port asked for; else the last one, the default one, or any free one."""
    # An address may come after the boot, as that of a VPN does; daemons must not wait for it.
    bind = partial(bind_pair, settings.bind, early=settings.kind != "console")
    if settings.port:
        return bind(settings.port)
    wanted = [] if settings.port == 0 else [DEFAULT_PORT]
    if settings.port is None or journal.handover() is not None:
        wanted.insert(0, journal.get(LAST_PORT, 0))
    for port in filter(None, wanted):
        with contextlib.suppress(LocalError):
            return bind(port)
    return bind(0)
