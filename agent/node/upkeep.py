"""Upkeep of a running node: periodic work, load samples, the end of its stdin."""

from __future__ import annotations

import asyncio
import os
import time

from agent.node.member_events import MemberEvents
from agent.node.parts import Parts
from agent.node.retention import CLEAN_S, delete_expired
from agent.process import heap
from agent.process.shutdown import Shutdown
from agent.process.ticker import tick

GREET_ALONE_S = 0.5
GREET_S = 30.0
UPKEEP_S = 5.0
SAVE_MEMBERS_S = 60.0


async def keep_up(parts: Parts, member_events: MemberEvents) -> None:
    """Checks the code on disk, closes idle links, greets new nodes of this home, saves the members, gives freed
    memory back, and deletes what has expired, for ever."""
    seeds, swim = parts.network.seeds, parts.gossip.swim
    saved_at = greeted_at = time.monotonic()
    kept_at = cleaned_at = 0.0
    while True:
        alone = not swim.present
        now = time.monotonic()
        if now - greeted_at >= (GREET_ALONE_S if alone else GREET_S):
            greeted_at = now
            seeds.greet_new(again=alone)
        if now - kept_at >= 0.9 * UPKEEP_S:
            kept_at = now
            await parts.api.code.check()
            member_events.judge_own_code()
            parts.network.connections.close_idle()
            parts.network.router.close_idle()
            parts.workload.snapshots.check(parts.workload.engine.daemons.names())
            _look_after_disk(parts)
        if now - saved_at >= SAVE_MEMBERS_S:
            saved_at = now
            seeds.save_members()
            heap.trim()
        if cleaned_at == 0.0 or now - cleaned_at >= CLEAN_S:
            cleaned_at = now
            delete_expired(parts)
        await tick(GREET_ALONE_S if alone else UPKEEP_S)


def _look_after_disk(parts: Parts) -> None:
    """Fills the reserve up. A node that started read-only restarts once it can write; its daemons run on."""
    place = parts.base.context.place
    if place.is_writable_again():
        parts.base.life.request_stop("update")
    elif not place.read_only:
        place.refill_reserve()


def status_line(parts: Parts) -> str:
    """State of the node in one line, for its service manager."""
    context = parts.base.context
    others = sum(member.present for member in parts.gossip.swim.members.values())
    state = parts.workload.engine.loop.life.state.word
    if (awaited := parts.network.advertised.awaited) is not None:
        return f"{context.name} of mesh {context.mesh}: waits for the address {awaited}"
    return f"{context.name} of mesh {context.mesh}: {state}; sees {others} other{'s' * (others != 1)}"


def stop_at_end_of_stdin(life: Shutdown) -> None:
    """Ends the node when its stdin is closed, because the process that started it is gone then."""

    def readable() -> None:
        try:
            data = os.read(0, 4096)
        except BlockingIOError:
            return
        except OSError:
            data = b""
        if not data:
            asyncio.get_running_loop().remove_reader(0)
            life.request_stop("console_exit")

    try:
        os.set_blocking(0, False)
        asyncio.get_running_loop().add_reader(0, readable)
    except (OSError, ValueError, PermissionError):
        life.request_stop("console_exit")
