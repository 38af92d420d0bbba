"""Runs a node from startup to shutdown.

Each startup stage is a module of this package. `resources` opens files and sockets. `gossip`, `network`, `workload` and
`components` create the components, `subscriptions` connects them to topics, and `launch` starts them.
`component_failures` reports their errors. At shutdown, `say_goodbye` leaves the mesh, and `component_stack` closes the
components in reverse order.
"""

import asyncio
import logging
import os
import sys
import time
from functools import partial
from pathlib import Path

from agent.mesh.admission.own_admission import adopt_joined_key
from agent.node.absence import absence_after_goodbye_s
from agent.node.component_stack import ComponentStack
from agent.node.components import Components, make_components
from agent.node.launch import launch
from agent.node.resources import StartTimes, open_resources
from agent.node.upkeep import status_line
from agent.operations.handlers.node_handlers import UPDATE_DEADLINE_MS
from agent.programs.loop import LoopClosed, QueueFull
from agent.programs.reconciler.inputs import Leaving
from agent.protocol.settings.config import Settings
from agent.system.files.disk_threads import block_until_writes_done, run_on_disk, write_in_order
from agent.system.home import Home
from agent.system.install.late_imports import protect_late_imports
from agent.system.install.version_folder import installed_python
from agent.system.processes.machine import machine
from agent.system.runtime import signals
from agent.system.runtime.event_log import wall_ms
from agent.system.runtime.sd_notify import ServiceManager
from agent.system.runtime.shutdown import Shutdown, ShutdownRequest
from agent.system.runtime.tasks import report_errors
from discovery.error_log import log_and_ignore, log_gathered_errors
from discovery.identity import id_text

logger = logging.getLogger(__name__)

_EXIT_OK = 0
_EXIT_DEFECT = 1
LEAVE_TIMEOUT_S = 0.6


class Node:
    """A mesh node. `await Node(settings, home).run()` starts it, and returns after it has shut down."""

    def __init__(self, settings: Settings, home: Home) -> None:
        self._settings = settings
        self._home = home
        self._times = StartTimes()
        self.shutdown = Shutdown()
        self.components: Components | None = None
        """The node's components, or None until startup is complete."""

    async def run(self) -> int:
        """Runs the node until a stop is requested, and returns the exit status.

        After an internal error the status is nonzero, so that systemd restarts the agent. Raises LocalError, after
        releasing all resources, if the node can't start.
        """
        manager = ServiceManager()
        async with ComponentStack() as stack:
            stack.callback(block_until_writes_done)  # runs last; `execv` would lose the queued writes
            adopt_joined_key(self._settings, self._home)
            resources = await open_resources(self._settings, self._home, self.shutdown, self._times, stack)
            components = make_components(resources, stack)
            await launch(components, stack)
            self.components = components
            if manager:
                resources.tasks.keep_running(partial(manager.report_status, partial(status_line, components)))
            ignored_signals = signals.install_handlers(
                lambda number: self.shutdown.request_stop("signal", number.name)
            )
            manager.ready()
            is_short_lived = machine().is_simulated or self._settings.kind == "console"
            if not is_short_lived:
                resources.tasks.of("upkeep").spawn(
                    _protect_late_imports(resources.context.folder.path / "code")
                )

            request = await self.shutdown.wait()
            if request.reason != "update":
                manager.stopping(f"leaving ({request.reason})")
            await say_goodbye(components, request)
        if self.shutdown.replacing:
            signals.restore_handlers(ignored_signals)
            os.execv(installed_python(), [installed_python(), *sys.orig_argv[1:]])
        return _EXIT_DEFECT if request.reason == "error" else _EXIT_OK


async def _protect_late_imports(folder: Path) -> None:
    await run_on_disk(protect_late_imports, folder)


async def say_goodbye(components: Components, request: ShutdownRequest) -> None:
    """Stops the daemons, saves the node's state, and announces to the mesh that this node is leaving.

    For an update, hands the state over to the next process instead, and stays in the mesh.
    """
    reason, by, op_id = request
    is_update = reason == "update"
    context = components.resources.context
    federation = components.network.federation
    workload = components.workload
    journal = context.journal
    logger.debug("shutting down: %s", reason)

    if not is_update:
        _set_absence(components, killed=reason == "control_op")
        with report_errors("jobs"):
            await workload.jobs.note_stop()
    with report_errors("federation"):
        await federation.resign(leaving=not is_update)
    with report_errors("alerts"):
        await components.api.handlers.alerts.close()

    if is_update:
        await _hand_over_daemons(components)
    else:
        await _stop_daemons(components, request)
    with report_errors("copies"):
        await workload.snapshots.flush()

    event = context.events.emit("node.stopping", reason=reason, by=by, op_id=op_id)
    body = {key: event[key] for key in ("reason", "by", "op_id")}
    journal.append("node.stopping", body, at_ms=event["at_ms"])
    components.network.seeds.save_members()
    if not is_update:
        journal.clear_handover()  # the next start must not resume an interrupted update
    journal.start_commit()

    if is_update:
        federation.backbone.announce_update(UPDATE_DEADLINE_MS)
        await write_in_order(context.folder.save_events, list(context.events.recent()))
    else:
        await _leave(components)


async def _hand_over_daemons(components: Components) -> None:
    """Prepares the daemons to be taken over by the process that replaces this one."""
    components.workload.assignments.hand_over()
    # A node also restarts itself, when its disk becomes writable or its bind address appears.
    is_self_restart = (
        components.resources.context.folder.read_only or components.network.advertised.restarts_to_bind
    )
    if not is_self_restart:
        await components.workload.engine.hand_over_daemons()


async def _stop_daemons(components: Components, request: ShutdownRequest) -> None:
    reason, by, op_id = request
    engine = components.workload.engine
    with log_and_ignore(logger, "stopping the daemons", QueueFull, LoopClosed):
        if reason != "error":  # healthy daemons keep running if the agent itself fails
            await engine.stop_daemons(by, op_id)
        await engine.publish(Leaving(reason=reason, by=by, op_id=op_id))


def _set_absence(components: Components, *, killed: bool) -> None:
    """Stores in this node's member record how long it may stay offline after the shutdown that is under way.

    Members receive that time with the leave message, and other meshes with this mesh's node list. `killed` means that
    the node isn't expected to return, because an operator stopped it or it may not join.
    """
    swim = components.gossip.swim
    context = components.resources.context
    lifecycle = components.workload.engine.loop.life
    planned = components.workload.chains.admin.state().desired(id_text(context.id)).planned
    rebooting = components.workload.jobs.is_rebooting
    back_within_s = absence_after_goodbye_s(
        context.host_settings.current, lifecycle, planned, wall_ms(), killed=killed, rebooting=rebooting
    )
    if swim.local.record.back_within_s != back_within_s:
        swim.update_self(time.monotonic(), back_within_s=back_within_s)


async def _leave(components: Components) -> None:
    """Sends the leave message by gossip, over links and on the backbone, and waits briefly for it to spread."""
    pool = components.gossip.pool
    federation = components.network.federation

    async def leave_backbone() -> None:
        with report_errors("federation"):
            await federation.announce_shutdown()
        await federation.backbone.leave()

    pool.swim.leave(time.monotonic())
    over_links = asyncio.create_task(components.network.connections.send_leave(pool.swim.encode_goodbye()))
    on_backbone = asyncio.create_task(leave_backbone())
    pool.flush()
    with log_and_ignore(logger, "waiting for the leave message to spread", TimeoutError):
        async with asyncio.timeout(LEAVE_TIMEOUT_S):
            await components.resources.shutdown.goodbye_sent.wait()
    results = await asyncio.gather(over_links, on_backbone, return_exceptions=True)
    log_gathered_errors(logger, "leaving the mesh", results)
