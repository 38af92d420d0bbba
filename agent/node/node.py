"""A node from its start to its end: the only place that knows all parts of the agent.

The start goes in stages, each a module of this package: `base` opens files and sockets; `gossip`, `network`, `workload`
and `api` make the parts on top of that (`parts`); `launch` has them run. `subscriptions` says which part hears of which
news, and `part_failures` reports their errors. `goodbye` ends the node, and `part_stack` closes its parts in the
reverse order.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import os
import sys
import time
from functools import partial

from agent.core.settings.config import Settings
from agent.mesh.federation.federation import Federation
from agent.node.absence import absence_after_goodbye_s
from agent.node.component_stack import ComponentStack
from agent.node.components import Parts, make_parts
from agent.node.launch import launch
from agent.node.resources import StartTimes, open_resources
from agent.node.upkeep import status_line
from agent.process import build_id, signals
from agent.process.event_log import wall_ms
from agent.process.home import Home
from agent.process.machine import machine
from agent.process.sd_notify import ServiceManager
from agent.process.shutdown import Shutdown, ShutdownRequest
from agent.process.system.disk_threads import block_until_writes_done, run_on_disk, write_in_order
from agent.process.tasks import report_errors
from agent.programs.handlers.node_handlers import UPDATE_DEADLINE_MS
from agent.programs.loop import LoopClosed, QueueFull
from agent.programs.reconciler.inputs import Leaving
from discovery.error_log import log_gathered_errors
from discovery.identity import id_text

logger = logging.getLogger(__name__)

_EXIT_OK, _EXIT_DEFECT = 0, 1
LEAVE_MAX_S = 0.6


class Node:
    """One node. `await Node(settings, home).run()` is its whole life."""

    def __init__(self, settings: Settings, home: Home) -> None:
        self._settings = settings
        self._home = home
        self._times = StartTimes()
        self.life = Shutdown()
        self.parts: Parts | None = None
        """All parts, once the node is ready."""

    async def run(self) -> int:
        """Runs the node until something asks it to stop, and returns its exit status. LocalError when it can't start; then
        nothing is left behind. After a defect systemd starts it again, by the status."""
        manager = ServiceManager()
        async with ComponentStack() as stack:
            stack.callback(block_until_writes_done)  # runs last; `execv` would lose the queued writes
            base = await open_resources(self._settings, self._home, self.life, self._times, stack)
            parts = make_parts(base, stack)
            await launch(parts, stack)
            self.parts = parts
            if manager:
                base.tasks.keep_running(partial(manager.report_status, partial(status_line, parts)))
            ignored = signals.install_handlers(lambda number: self.life.request_stop("signal", number.name))
            manager.ready()
            if not machine().is_simulated:  # all nodes of a demo would compile the same archive at once
                base.tasks.of("upkeep").spawn(_keep_code())

            end = await self.life.wait()
            if end.reason != "update":
                manager.stopping(f"leaving ({end.reason})")
            await say_goodbye(parts, end)
        if self.life.replacing:
            signals.restore_handlers(ignored)
            os.execv(sys.executable, [sys.executable, *sys.orig_argv[1:]])
        return _EXIT_DEFECT if end.reason == "error" else _EXIT_OK


async def _keep_code() -> None:
    await run_on_disk(build_id.archive_running_code)


async def say_goodbye(parts: Parts, end: ShutdownRequest) -> None:
    """Stops the daemons and tells all other nodes that this one leaves. For an update, only what the next process needs is
    saved, and no goodbye is sent."""
    reason, by, op_id = end
    context, federation, seeds = parts.base.context, parts.network.federation, parts.network.seeds
    engine, assignments, journal = parts.workload.engine, parts.workload.assignments, context.journal
    if reason != "update":
        _set_absence(parts, killed=reason == "control_op")
        with report_errors("jobs"):
            await parts.workload.jobs.note_stop()
    with report_errors("federation"):
        await federation.resign(leaving=reason != "update")
    with report_errors("alerts"):
        await parts.api.methods.alerts.close()
    if reason == "update":
        assignments.hand_over()
        is_ordered = not (context.place.read_only or parts.network.advertised.restarts_to_bind)
        if is_ordered:
            await engine.hand_over_daemons()
    else:
        with contextlib.suppress(QueueFull, LoopClosed):
            if reason != "error":  # a failure of the agent is no reason to stop daemons that run well
                await engine.stop_daemons(by, op_id)
            await engine.publish(Leaving(reason=reason, by=by, op_id=op_id))
    with report_errors("copies"):
        await parts.workload.snapshots.flush()
    event = context.events.emit("node.stopping", reason=reason, by=by, op_id=op_id)
    kept = {key: event[key] for key in ("reason", "by", "op_id")}
    journal.append("node.stopping", kept, at_ms=event["at_ms"])
    seeds.save_members()
    if reason != "update":
        journal.clear_handover()  # the next start doesn't continue an update that was broken off
    journal.start_commit()
    if reason == "update":
        federation.backbone.announce_update(UPDATE_DEADLINE_MS)
        await write_in_order(context.place.save_events, list(context.events.recent()))
        return
    await _leave(parts)


def _set_absence(parts: Parts, *, killed: bool) -> None:
    """Says in this node's record how long it may be gone: its goodbye and the directory of other meshes have it."""
    swim, context = parts.gossip.swim, parts.base.context
    life, planned = (
        parts.workload.engine.loop.life,
        parts.workload.chains.admin.state().desired(id_text(context.id)).planned,
    )
    rebooting = parts.workload.jobs.is_rebooting
    back_within_s = absence_after_goodbye_s(
        context.host_settings.current, life, planned, wall_ms(), killed=killed, rebooting=rebooting
    )
    if swim.local.record.back_within_s != back_within_s:
        swim.update_self(time.monotonic(), back_within_s=back_within_s)


async def _leave_backbone(federation: Federation) -> None:
    with report_errors("federation"):
        await federation.announce_shutdown()
    await federation.backbone.leave()


async def _leave(parts: Parts) -> None:
    """Sends the goodbye by gossip, over links and on the backbone, and waits until enough members have it."""
    pool, federation = parts.gossip.pool, parts.network.federation
    pool.swim.leave(time.monotonic())
    over_links = asyncio.create_task(parts.network.connections.send_leave(pool.swim.encode_goodbye()))
    on_backbone = asyncio.create_task(_leave_backbone(federation))
    pool.flush()
    with contextlib.suppress(TimeoutError):
        async with asyncio.timeout(LEAVE_MAX_S):
            await parts.base.life.goodbye_sent.wait()
    results = await asyncio.gather(over_links, on_backbone, return_exceptions=True)
    log_gathered_errors(logger, "leaving the mesh", results)
