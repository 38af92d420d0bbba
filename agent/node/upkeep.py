"""Upkeep of a running node: periodic work, load samples, the end of its stdin."""

from __future__ import annotations

import asyncio
import contextlib
import inspect
import os
import time
from collections.abc import Awaitable, Callable
from functools import partial
from math import inf

from agent.core.lists import LISTS, WATCHED
from agent.core.lists.listing import Query
from agent.core.lists.problem import Rank
from agent.node.calm import Calm
from agent.node.components import Parts
from agent.node.member_events import MemberEvents
from agent.process import heap
from agent.process.shutdown import Shutdown
from agent.process.system.disk_threads import write_in_order
from agent.process.tasks import report_errors
from agent.process.ticker import longer_when_idle, tick
from agent.programs.supervisor import failed_commands
from discovery.errors import QuarterdeckError
from discovery.wording import counted

GREET_ALONE_S = 0.5
GREET_S = 30.0
UPKEEP_S = 5.0
SAVE_MEMBERS_S = TRIM_S = 60.0
CLEAN_S = 3600.0
APART_S = 60.0
"""Least time between two announcements. The sender still fetches often then, and finds what changes in between."""


class Announcements:
    """Announces that this node's troubles have changed, so that the sender of alerts needn't ask all day.
    The announcement is a new version of the node's record, which gossip brings to every member."""

    def __init__(self, parts: Parts) -> None:
        self._parts = parts
        self._announced: object = None
        self._announced_s = -inf

    async def check(self) -> None:
        """Announces a change, if there is one and an alert is in force."""
        parts, now = self._parts, time.monotonic()
        alerts = parts.api.methods.alerts
        if not alerts.spec or parts.base.life.stopping or now < self._announced_s + APART_S:
            return
        # Checks and duplicate node keys belong to no single node, so they aren't among this node's rows.
        state = (
            await self._own_troubles(),
            parts.workload.checks.verdicts(),
            parts.workload.chains.duplicates.problems(),
        )
        if state != self._announced:
            self._announced, self._announced_s = state, now
            parts.gossip.swim.update_self(now)
            parts.gossip.pool.flush()
            alerts.members_changed()

    async def _own_troubles(self) -> set[object]:
        found = set[object]()
        for spec in (spec for spec in LISTS.values() if spec.watch and spec.asks != "nobody"):
            if spec.name in WATCHED and not spec.for_alerts:  # only screens read it
                continue
            try:
                rows = await self._parts.api.methods.lists.own_rows(spec, Query(brief=True))
            except QuarterdeckError:
                found.add(spec.name)
                continue
            found.update(
                (spec.name, spec.id_of(row), each.subject, each.rank, each.status)
                for row in rows
                for each in spec.problems(row)
                if each.rank > Rank.HEALTHY
            )
        return found


def upkeep_loops(parts: Parts, member_events: MemberEvents) -> list[Callable[[], Awaitable[None]]]:
    """Returns a loop for each step of the upkeep, so that one that fails holds up no other."""
    network, workload = parts.network, parts.workload

    async def check_code() -> None:
        await parts.api.code.check()
        member_events.judge_own_code()

    frequent = (
        check_code,
        network.connections.close_idle,
        network.router.close_idle,
        network.nat.keep_links,
        network.publisher_routes.keep_links,
        partial(_look_after_disk, parts),
        Announcements(parts).check,
    )
    return [
        partial(_greet_new_nodes, parts),
        Calm(parts).run,
        partial(_repeat, lambda: workload.snapshots.check(workload.engine.daemons.names()), UPKEEP_S),
        *(partial(_repeat, step, UPKEEP_S, may_relax=True) for step in frequent),
        partial(_repeat, network.seeds.save_members, SAVE_MEMBERS_S, at_once=False),
        partial(_repeat, heap.trim, TRIM_S, at_once=False),
        partial(_repeat, partial(delete_expired, parts), CLEAN_S),
    ]


async def _repeat(
    step: Callable[[], object], every_s: float, *, at_once: bool = True, may_relax: bool = False
) -> None:
    if not at_once:
        await tick(every_s)
    while True:
        if inspect.isawaitable(result := step()):
            await result
        await tick(longer_when_idle(every_s) if may_relax else every_s)


async def _greet_new_nodes(parts: Parts) -> None:
    """Greets the nodes of this home, often while this one is alone."""
    greeted_at = time.monotonic()
    while True:
        alone, now = not parts.gossip.swim.present, time.monotonic()
        if now - greeted_at >= (GREET_ALONE_S if alone else GREET_S):
            greeted_at = now
            parts.network.seeds.greet_new(again=alone)
        await tick(GREET_ALONE_S if alone else longer_when_idle(UPKEEP_S))


async def _look_after_disk(parts: Parts) -> None:
    """Fills the reserve up. A node that started read-only restarts once it can write; its daemons run on."""
    place = parts.base.context.place
    if await place.is_writable_again():
        parts.base.life.request_stop("update")
    elif not place.read_only:
        await place.maintain_disk()


def status_line(parts: Parts) -> str:
    """State of the node in one line, for its service manager."""
    context = parts.base.context
    others = sum(member.present for member in parts.gossip.swim.members.values())
    state = parts.workload.engine.loop.life.state.word
    if (awaited := parts.network.advertised.awaited) is not None:
        return f"{context.name} of mesh {context.mesh}: waiting for its bind address, {awaited}"
    return f"{context.name} of mesh {context.mesh}: {state}; sees {counted(others, 'other')}"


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


async def delete_expired(parts: Parts) -> None:
    """Deletes the old output of commands, the files of former daemons, old copies and downloads, and old jobs.
    docs/reference/files.md has the table of all limits."""
    workload, chains = parts.workload, parts.workload.chains
    steps: list[Callable[[], object]] = [
        lambda: write_in_order(failed_commands.delete_old, parts.base.context.place.path),
        workload.jobs.forget_unlisted,
        workload.last_copies.delete_old,
        lambda: write_in_order(workload.data.store.delete_abandoned, time.time()),
    ]
    if not chains.spec_missing:  # else every daemon would seem to have left
        steps += [workload.engine.daemons.delete_former, lambda: workload.snapshots.delete_old(chains.spec)]
    for step in steps:
        # An OSError is no failure: the node's state says what is wrong with its disk.
        with report_errors("upkeep"), contextlib.suppress(OSError):
            if inspect.isawaitable(result := step()):
                await result
