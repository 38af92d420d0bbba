"""Goodbye of a node: it leaves the mesh, or hands over to the process that an update starts in its place."""

from __future__ import annotations

import asyncio
import contextlib
import time

from agent.node.absence import absence_after_goodbye_s
from agent.node.parts import Parts
from agent.process.event_log import wall_ms
from agent.process.shutdown import ShutdownRequest
from agent.process.tasks import contained
from agent.programs.handlers.node_handlers import UPDATE_DEADLINE_MS
from agent.programs.loop import LoopClosed, QueueFull
from agent.programs.reconciler.inputs import Leaving
from discovery.errors import Refused
from discovery.identity import id_text

LEAVE_MAX_S = 0.6


async def say_goodbye(parts: Parts, end: ShutdownRequest) -> None:
    """Stops the daemons and tells all other nodes that this one leaves. For an update, only what the next process needs is
    saved, and no goodbye is sent."""
    reason, by, op_id = end
    context, federation, seeds = parts.base.context, parts.network.federation, parts.network.seeds
    engine, assignments, journal = parts.workload.engine, parts.workload.assignments, context.journal
    if reason != "update":
        _set_absence(parts, killed=reason == "control_op")
        with contained("jobs"):
            parts.workload.jobs.note_stop()
    with contained("federation"):
        await federation.resign(leaving=reason != "update")
    with contained("alerts"):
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
    with contained("copies"):
        await parts.workload.snapshots.flush()
    event = context.events.emit("node.stopping", reason=reason, by=by, op_id=op_id)
    kept = {key: event[key] for key in ("reason", "by", "op_id")}
    journal.append("node.stopping", kept, at_ms=event["at_ms"])
    seeds.save_members()
    if reason != "update" and journal.handover() is not None:
        with contextlib.suppress(Refused):
            journal.set_handover(None)  # the next start doesn't continue an update that was broken off
    journal.flush()
    if reason == "update":
        federation.backbone.announce_update(UPDATE_DEADLINE_MS)
        context.place.save_events(list(context.events.recent()))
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
        context.settings, life, planned, wall_ms(), killed=killed, rebooting=rebooting
    )
    if swim.local.record.back_within_s != back_within_s:
        swim.update_self(time.monotonic(), back_within_s=back_within_s)


async def _leave(parts: Parts) -> None:
    """Sends the goodbye by gossip, over links and on the backbone, and waits until enough members have it."""
    pool, federation = parts.gossip.pool, parts.network.federation
    pool.swim.leave(time.monotonic())
    over_links = asyncio.create_task(parts.network.connections.send_leave(pool.swim.encode_goodbye()))
    on_backbone = asyncio.create_task(federation.backbone.leave())
    pool.flush()
    with contextlib.suppress(TimeoutError):
        async with asyncio.timeout(LEAVE_MAX_S):
            await parts.base.life.goodbye_sent.wait()
    await asyncio.gather(over_links, on_backbone, return_exceptions=True)
