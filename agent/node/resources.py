"""First startup stage: opens the keys, the node's folder and journal, the sockets and the event log."""

import asyncio
import base64
import logging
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
from agent.exec.running_commands import spare_folder
from agent.mesh.admission.keyring import KeyFile, StoredRing
from agent.node.agent_log import AgentLog
from agent.node.component_failures import ComponentFailures
from agent.node.component_stack import ComponentStack
from agent.protocol.redaction import mask_fields
from agent.protocol.settings.config import Settings
from agent.system.clocks.steady_clock import CLOCK, CLOCK_FACT, ClockState
from agent.system.files.path_calls import call_on_path
from agent.system.home import Boot, Home, RunEntry, write_private
from agent.system.home.last_options import LastOptions
from agent.system.install import build_id
from agent.system.network import addresses
from agent.system.network.bind_scope import LOOPBACK, BindScope
from agent.system.platform.os_info import read_system_name
from agent.system.processes.process_id import own_start
from agent.system.runtime.event_log import EventLog, LineWriter, wall_ms
from agent.system.runtime.shutdown import Shutdown
from agent.system.runtime.tasks import Tasks
from agent.text.masking import Source
from discovery.error_log import log_and_ignore
from discovery.errors import LocalError, Refused
from discovery.identity import id_text
from discovery.ip_mapping import ANY_ADDRESS
from discovery.member import addr_text
from discovery.udp_mux import bind_pair

logger = logging.getLogger(__name__)

DEFAULT_PORT = 7420


class RunFiles:
    """Manages the files through which local processes find a running node's pid and address.

    They are removed at shutdown, except during an update, when the next process takes them over.
    """

    def __init__(self, settings: Settings, home: Home, shutdown: Shutdown) -> None:
        self._mesh = settings.mesh
        self._home = home
        self._shutdown = shutdown
        self._name: str | None = None
        """The node's name, or None until the files are written."""

    def write(self, context: NodeContext) -> None:
        """Writes the run files. Raises LocalError if that fails, unless the node started in read-only mode."""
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
        options = LastOptions(context.settings.kind, context.settings.restart_arguments)
        # A full disk is reported below.
        with log_and_ignore(logger, "saving the start options", OSError):
            options.write(context.folder.path)
        for path in self._home.run_files(self._mesh, context.name):
            try:
                write_private(path, msgspec.json.encode(entry) + b"\n")
            except OSError as error:
                if context.folder.read_only:
                    logger.debug("skipping a run file in read-only mode: %s", type(error).__name__)
                    continue  # other hosts can still use the node
                raise LocalError(
                    f"run file {path}: {error.strerror}; it needs a writable disk with free space"
                ) from error

    def close(self) -> None:
        """Removes the files, unless another process takes this one's place."""
        if self._name is None or self._shutdown.replacing:
            return
        for path in self._home.run_files(self._mesh, self._name):
            with log_and_ignore(logger, "removing a run file", OSError):
                path.unlink()


class StartTimes:
    """Records when each startup step finished, in milliseconds since startup began."""

    def __init__(self) -> None:
        self._started_s = time.monotonic()
        self.steps: list[dict[str, Any]] = []

    def end_step(self, name: str) -> None:
        self.steps.append({"step": name, "ms": round((time.monotonic() - self._started_s) * 1000, 1)})


class NodeResources(msgspec.Struct, frozen=True):
    """The keys, journal, sockets and event log on which the later startup stages build."""

    context: NodeContext
    shutdown: Shutdown
    tasks: Tasks
    """Background tasks of the components that have no `close` method. Each component uses `tasks.of(NAME)`."""
    failures: ComponentFailures
    times: StartTimes
    key_file: KeyFile
    kept_keys: StoredRing
    udp: socket.socket
    tcp: socket.socket
    log: LineWriter
    run_files: RunFiles


def save_clock(journal: Journal) -> None:
    """Saves the agent's own jump-free clock, so that the next process can tell whether the system clock has jumped."""
    with log_and_ignore(logger, "saving the clock", Refused):
        journal.set(CLOCK_FACT, msgspec.to_builtins(CLOCK.state))


async def open_resources(
    settings: Settings, home: Home, shutdown: Shutdown, times: StartTimes, stack: ComponentStack
) -> NodeResources:
    """Opens a node's files and sockets. Raises LocalError if one is unusable, or if the node is already running."""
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
    failures = ComponentFailures(events, lambda: shutdown.stopping)
    AgentLog(events, failures.report_logged).install(settings.log_level)
    run_files = RunFiles(settings, home, shutdown)
    stack.add(run_files)
    stack.add_log(events, log)
    stack.add(folder.journal)
    CLOCK.start(folder.journal.get(CLOCK_FACT, kind=ClockState))
    stack.add(CLOCK)
    stack.callback(save_clock, folder.journal)
    times.end_step("journal")

    host_settings = HostSettings(settings)
    address, bind_scope, awaited_name = await _resolve_bind(settings)
    settings = msgspec.structs.replace(settings, bind=address)
    udp, tcp = _bind(settings, folder.journal)
    port = tcp.getsockname()[1]
    folder.journal.set(LAST_PORT, port)
    times.end_step("sockets")

    spare = None
    with log_and_ignore(logger, "finding the spare folder", OSError):
        spare = await call_on_path("XDG_RUNTIME_DIR", partial(spare_folder, folder.identity.id))
    context = NodeContext(
        settings=settings,
        host_settings=host_settings,
        home=home,
        folder=folder,
        events=events,
        build=build,
        start_ms=folder.journal.next_start_ms(CLOCK.now_ms()),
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
        shutdown,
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


async def _resolve_bind(settings: Settings) -> tuple[str, BindScope | None, str | None]:
    """Resolves the setting `bind`.

    Returns (address, scope, awaited_name), where `address` is bound at startup, `scope` selects the addresses to bind
    later, and `awaited_name` is a host name that doesn't resolve to a local address yet.
    """
    bind = settings.bind
    scope = BindScope.of(bind)
    if scope is not None:
        return LOOPBACK, scope, None
    if settings.kind == "console" or bind in ANY_ADDRESS:
        return bind, None, None
    address = await asyncio.to_thread(addresses.numeric_host, bind)
    if addresses.is_numeric((bind, 0)) or addresses.is_own(address):
        return address, None, None
    logger.debug("the bind name has no local address yet; starting on the loopback address")
    return LOOPBACK, BindScope(bind), bind


def _bind(settings: Settings, journal: Journal) -> tuple[socket.socket, socket.socket]:
    """Returns a UDP and a TCP socket on the configured port, or else on the last used, the default or any free port."""
    # An address, such as a VPN's, may appear only after boot. Daemons must not have to wait for it.
    bind = partial(bind_pair, settings.bind, early=settings.kind != "console")
    if settings.port:
        return bind(settings.port)
    # Port 0 means any free port, but an update keeps the port of the previous process.
    preferred_ports = [] if settings.port == 0 else [DEFAULT_PORT]
    if settings.port is None or journal.handover() is not None:
        preferred_ports.insert(0, journal.get(LAST_PORT, 0))
    for port in filter(None, preferred_ports):
        with log_and_ignore(logger, "binding a preferred port", LocalError):
            return bind(port)
    return bind(0)
