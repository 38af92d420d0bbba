"""Periodic housekeeping of a running node, its status line for systemd, and stopping when stdin closes."""

import asyncio
import inspect
import logging
import os
import time
from collections.abc import Awaitable, Callable
from functools import partial
from math import inf

from agent.node.components import Components
from agent.node.idle_mode import IdleMode
from agent.node.member_events import MemberEvents
from agent.node.resources import save_clock
from agent.programs.supervisor import failed_commands
from agent.protocol.lists import LISTS, WATCHED
from agent.protocol.lists.list_spec import ListSpec, Row
from agent.protocol.lists.listing import Query
from agent.protocol.lists.problem import Rank
from agent.system.clocks.steady_clock import CLOCK
from agent.system.files.disk_threads import write_in_order
from agent.system.runtime import heap
from agent.system.runtime.shutdown import Shutdown
from agent.system.runtime.tasks import report_errors
from agent.system.runtime.ticker import (
    IDLE_MULTIPLIER,
    fallback_tick,
    longer_when_idle,
    tick,
    tick_unless_quiet,
)
from discovery.error_log import log_and_ignore
from discovery.errors import QuarterdeckError
from discovery.time_units import HOUR_S
from discovery.wording import counted

logger = logging.getLogger(__name__)

GREET_ALONE_S = 0.5
GREET_S = 30.0
UPKEEP_S = 5.0
SAVE_MEMBERS_S = 60.0
SAVE_CLOCK_S = 600.0
TRIM_S = 60.0
CLEAN_S = HOUR_S
ANNOUNCE_INTERVAL_MIN_S = 60.0
"""Minimum time between two announcements of changed problems.

The alert sender polls frequently after an announcement, so it still finds the changes in between.
"""


class ProblemAnnouncer:
    """Signals that this node's problems have changed, so the node that sends alerts needn't poll constantly.

    The signal is a new version of this node's member record, which gossip delivers to every member.
    """

    def __init__(self, components: Components) -> None:
        self._components = components
        self._announced: object = None
        self._announced_s = -inf

    async def run(self) -> None:
        """Looks for changed problems until cancelled. They can change without any activity, so quiet doesn't slow this."""
        while True:
            await self.check()
            await tick_unless_quiet(longer_when_idle(UPKEEP_S), quiet_s=IDLE_MULTIPLIER * UPKEEP_S)

    async def check(self) -> None:
        """Sends an announcement if this node's problems have changed and any alert rule is active."""
        components = self._components
        now = time.monotonic()
        alerts = components.api.handlers.alerts
        is_too_soon = now < self._announced_s + ANNOUNCE_INTERVAL_MIN_S
        if not alerts.spec or components.resources.shutdown.stopping or is_too_soon:
            return
        # Checks and duplicate node keys belong to no single node, so they aren't among this node's rows.
        state = (
            await self._problem_keys(),
            components.workload.checks.verdicts(),
            components.workload.chains.duplicates.problems(),
        )
        if state != self._announced:
            self._announced = state
            self._announced_s = now
            logger.debug("announcing a change in this node's problems")
            components.gossip.swim.update_self(now)
            components.gossip.pool.flush()
            alerts.members_changed()

    async def _problem_keys(self) -> set[object]:
        """Returns a set that identifies this node's current problems, for comparison with an earlier set.

        The problems come from the monitored lists, such as the disks. A list that can't be read adds its name to the
        set.
        """
        keys = set[object]()
        for spec in LISTS.values():
            if not spec.watch or spec.fan_out == "none":
                continue
            if spec.name in WATCHED and not spec.for_alerts:  # only screens read this list
                continue
            try:
                rows = await self._components.api.handlers.lists.own_rows(spec, Query(brief=True))
            except QuarterdeckError as error:
                logger.debug("reading the list %s failed: %s", spec.name, type(error).__name__)
                keys.add(spec.name)
                continue
            for row in rows:
                keys |= problem_keys(spec, row)
        return keys


def problem_keys(spec: ListSpec, row: Row) -> set[object]:
    """Returns a comparison key for each problem in a list row. When the keys change, this node notifies the mesh."""
    # A note that becomes a blind spot keeps its rank and status, but starts the timer of `not watched`.
    return {
        (spec.name, spec.id_of(row), problem.subject, problem.rank, problem.status, problem.is_blind_spot)
        for problem in spec.problems(row)
        if problem.rank > Rank.HEALTHY
    }


def upkeep_loops(components: Components, member_events: MemberEvents) -> list[Callable[[], Awaitable[None]]]:
    """Returns a separate loop for each housekeeping step, so that a failing step doesn't block the others."""
    network = components.network

    async def check_code() -> None:
        await components.api.code.check()
        member_events.publish_code_freshness()

    frequent = (
        check_code,
        network.connections.close_idle,
        network.router.close_idle,
        network.nat.keep_links,
        network.publisher_routes.keep_links,
        partial(_maintain_disk, components),
    )
    return [
        partial(_greet_new_nodes, components),
        IdleMode(components).run,
        ProblemAnnouncer(components).run,
        partial(_repeat, partial(_follow_clock, components), UPKEEP_S, sleep=tick_unless_quiet),
        partial(_repeat, partial(save_clock, components.resources.context.journal), SAVE_CLOCK_S),
        partial(_check_snapshots, components),
        *(partial(_repeat, step, UPKEEP_S, sleep=fallback_tick) for step in frequent),
        partial(_repeat, network.seeds.save_members, SAVE_MEMBERS_S, immediately=False),
        partial(_repeat, heap.trim, TRIM_S, immediately=False),
        partial(_repeat, partial(delete_expired, components), CLEAN_S),
    ]


async def _repeat(
    step: Callable[[], object],
    every_s: float,
    *,
    immediately: bool = True,
    sleep: Callable[[float], Awaitable[object]] = tick,
) -> None:
    if not immediately:
        await tick(every_s)
    while True:
        result = step()
        if inspect.isawaitable(result):
            await result
        await sleep(every_s)


def _follow_clock(components: Components) -> None:
    """Detects a lasting jump of the system clock, and moves the deadlines of checks and alerts accordingly."""
    step = CLOCK.update()
    components.workload.checks.follow_clock(step)
    if step is not None:
        components.api.handlers.alerts.follow_clock(step)
        save_clock(components.resources.context.journal)


async def _check_snapshots(components: Components) -> None:
    workload = components.workload
    while True:
        names = workload.engine.daemons.names()
        workload.snapshots.check(names)
        await (tick(UPKEEP_S) if names else tick_unless_quiet(UPKEEP_S))


async def _greet_new_nodes(components: Components) -> None:
    """Periodically contacts new nodes that share this node's home folder, and more often while this node is alone."""
    greeted_at = time.monotonic()
    while True:
        is_alone = not components.gossip.swim.present
        now = time.monotonic()
        if now - greeted_at >= (GREET_ALONE_S if is_alone else GREET_S):
            greeted_at = now
            components.network.seeds.greet_new(again=is_alone)
        await (tick(GREET_ALONE_S) if is_alone else fallback_tick(UPKEEP_S))


async def _maintain_disk(components: Components) -> None:
    """Refills the node's reserve of disk space or, in read-only mode, checks whether the disk has recovered.

    Once the disk is writable again, the agent restarts to leave read-only mode. Its daemons keep running.
    """
    folder = components.resources.context.folder
    if await folder.is_writable_again():
        logger.debug("restarting, because the disk is writable again")
        components.resources.shutdown.request_stop("update")
    elif not folder.read_only:
        await folder.maintain_disk()


def status_line(components: Components) -> str:
    """Returns the node's state as one line for `systemctl status`."""
    context = components.resources.context
    others = sum(member.present for member in components.gossip.swim.members.values())
    state = components.workload.engine.loop.life.state.word
    pending_bind = components.network.advertised.pending_bind
    if pending_bind is not None:
        return f"{context.name} of mesh {context.mesh}: waiting for its bind address, {pending_bind}"
    return f"{context.name} of mesh {context.mesh}: {state}; sees {counted(others, 'other')}"


def stop_at_end_of_stdin(shutdown: Shutdown) -> None:
    """Stops the node when stdin is closed, which means that the parent process has exited."""

    def on_readable() -> None:
        try:
            data = os.read(0, 4096)
        except BlockingIOError:
            return
        except OSError as error:
            logger.debug("treating stdin as closed: %s", type(error).__name__)
            data = b""
        if not data:
            asyncio.get_running_loop().remove_reader(0)
            shutdown.request_stop("console_exit")

    try:
        os.set_blocking(0, False)
        asyncio.get_running_loop().add_reader(0, on_readable)
    except (OSError, ValueError) as error:
        logger.debug("stopping, because stdin can't be monitored: %s", type(error).__name__)
        shutdown.request_stop("console_exit")


async def delete_expired(components: Components) -> None:
    """Deletes expired command output, files of removed daemons, copies, downloads and jobs.

    docs/internals/storage.md lists the limits.
    """
    workload = components.workload
    chains = workload.chains
    steps: list[Callable[[], object]] = [
        lambda: write_in_order(failed_commands.delete_old, components.resources.context.folder.path),
        workload.jobs.forget_unlisted,
        workload.last_copies.delete_old,
    ]
    if not workload.data.lost_files():  # the quarantine has what is left of them
        steps.append(lambda: write_in_order(workload.data.store.delete_abandoned, time.time()))
    if not chains.spec_missing:  # without the spec, every daemon would appear to be removed
        steps += [workload.engine.daemons.delete_former, lambda: workload.snapshots.delete_old(chains.spec)]
    for step in steps:
        # An OSError isn't reported as a failure, because the node's state already shows disk problems.
        with report_errors("upkeep"), log_and_ignore(logger, "deleting expired files", OSError):
            result = step()
            if inspect.isawaitable(result):
                await result
