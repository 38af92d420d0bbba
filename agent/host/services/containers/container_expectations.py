"""Detects containers that should be running but aren't, and containers in a restart loop."""

import logging
import time
from collections.abc import Sequence
from math import inf

import msgspec

from agent.host.changes import host_parts
from agent.host.services.containers.container_exit_causes import ended_by_itself
from agent.host.services.containers.container_inspection import Container, age_ms
from agent.host.services.containers.container_state import FIRST_CLEANUP_MS, PODMAN_CLEANUP_MS, parse_time_ms
from agent.host.services.containers.container_units import (
    DOCKER_POLICIES,
    BootRules,
    ended_by_engine_start,
    ended_with_engine,
    is_host_stopping,
)
from agent.host.services.expectations import (
    BOOT_GRACE_MS,
    DOWN_SINCE_BOOT,
    EXPECTED_AFTER_MS,
    STRANDED_GRACE_MS,
    Boot,
    Expectations,
    Observation,
    TrackedService,
    with_verdict,
)
from agent.host.services.restart_loops import LOOP_REASON, RestartLoops, Run
from agent.host.services.service import Service

logger = logging.getLogger(__name__)

RESTART_DELAY_MAX_MS = 60_000
"""Limit of Docker's backoff between restarts."""
RECREATION_MS = 30_000
"""Longest time from a container's stop to the creation of its replacement. After a longer pause, the stop stands."""
NEVER_STARTED = "was recreated, but never started"
LOST_STATUS = 255
"""Exit status that Docker records for a container that was running when the host lost power."""


class ExpectedContainers:
    """Tracks which containers of one Docker or Podman engine should be running, to alert if they aren't.

    The state is stored in the shared `expectations` object, under the key `source`.
    """

    def __init__(self, source: str, expectations: Expectations) -> None:
        self._source = source
        self._expectations = expectations
        self._loops = RestartLoops()
        self.due_s = inf
        """Monotonic time at which the engine must be polled again, even if no container has changed."""

    async def apply(self, listed: Sequence[tuple[Container, Service]], rules: BootRules) -> list[Service]:
        """Returns the rows of all containers of the engine, marking as failed those that should be running but aren't."""
        boot = Boot(*host_parts.boot())
        self.due_s = inf
        observations = {row.name: await self._observe(each, row, rules, boot) for each, row in listed}
        for name, tracked in self._expectations.remembered(self._source).items():
            if name not in observations and _may_be_recreated(tracked, boot):
                observations[name] = _stop_observation(tracked, 0, boot)
        verdicts = self._expectations.update(self._source, boot, observations)

        runs = {row.name: _latest_run(each, row) for each, row in listed}
        looping = self._loops.update({name: run for name, run in runs.items() if run is not None})
        if self._loops.suspects():
            self.due_s = time.monotonic()
        rows = [_as_looping(row) if row.name in looping else row for _, row in listed]
        return [with_verdict(row, verdicts.get(row.name)) for row in rows]

    def release(self, name: str) -> None:
        """Stops expecting a container to run, because an operator has stopped it."""
        self._expectations.record_stop(self._source, name)

    def is_established(self, name: str) -> bool:
        """Returns True if a container is expected to run, or was until a recent stop."""
        tracked = self._expectations.remembered(self._source).get(name)
        return tracked is not None and tracked.is_established

    def forget(self) -> None:
        self._expectations.forget(self._source)

    def _recheck_in(self, delay_ms: int) -> None:
        if delay_ms > 0:
            self.due_s = min(self.due_s, time.monotonic() + delay_ms / 1000)

    async def _observe(self, container: Container, row: Service, rules: BootRules, boot: Boot) -> Observation:
        """Classifies a container as running, deliberately stopped, unexpectedly ended and so on, for alerting."""
        is_watched_elsewhere = row.wanted_as is not None or container.unit in rules.units
        if row.may_exit or is_watched_elsewhere:
            return Observation("released")
        if row.state == "running":
            # Engines use the wall clock, which often jumps just after a boot.
            run_ms = min(row.since_ms or 0, boot.age_ms)
            self._recheck_in(EXPECTED_AFTER_MS - run_ms)
            return Observation("running", run_ms, ends_at_boot=container.policy not in (rules.policies or ()))
        return await self._observe_down(container, row, rules, boot)

    async def _observe_down(
        self, container: Container, row: Service, rules: BootRules, boot: Boot
    ) -> Observation:
        """Classifies why a container isn't running, which decides whether it raises an alert.

        The status `released` means that the container isn't expected to run. `unknown` leaves the previous decision,
        and any open alert, unchanged.
        """
        tracked = self._expectations.remembered(self._source).get(row.name)
        if tracked is None:
            return Observation("released")
        if row.state not in ("stopped", "failed") or (row.bad and not row.one_off):
            return Observation("unknown")  # in transition, or already reported as failed

        started_ago_ms = age_ms(container.state.get("StartedAt"))
        if started_ago_ms is None:
            return self._observe_recreated(container, tracked, boot)
        if tracked.boot != boot.id and started_ago_ms > boot.age_ms:
            # The container ran before the reboot, and hasn't started since.
            self._recheck_in(BOOT_GRACE_MS - boot.age_ms)
            # A reboot doesn't resolve an open alert.
            return Observation("unknown") if tracked.missing else _classify_after_boot(container, rules, boot)

        if tracked.missing and tracked.boot == boot.id and container.policy != "no":
            return Observation("unknown")  # keeps the alert after the engine has dropped the exit's events
        if await is_host_stopping(container.engine):
            logger.debug("container %s stopped with its host, and stays remembered", row.name)
            return Observation("unknown")
        # `was_expected` means that a stop is already recorded, such as a `qd stop` that resolved this alert.
        if not tracked.was_expected and await _is_down_after_engine_crash(container):
            logger.debug("container %s was stopped by its engine's start", row.name)
            self._expectations.expect(self._source, row.name, boot)  # however short its run was
            return Observation("ended", reason="not running since Docker crashed")
        stop = _stop_observation(tracked, row.since_ms or 0, boot)
        # Only a container that has run for a while is expected to keep running.
        if not tracked.is_expected:
            return stop
        return await self._classify_exit(container, row, rules) or stop

    def _observe_recreated(self, container: Container, tracked: TrackedService, boot: Boot) -> Observation:
        """Classifies a container that has never run, but has replaced a container of the same name that did."""
        created_ago_ms = age_ms(container.details.get("Created")) or 0
        pause_ms = boot.age_ms - created_ago_ms - tracked.stopped_us // 1000
        follows_stop = bool(tracked.stopped_us) and pause_ms < RECREATION_MS
        if not (tracked.is_expected or (tracked.was_expected and follows_stop)):
            return Observation("released")
        down_ms = min(created_ago_ms, boot.age_ms)
        self._recheck_in(STRANDED_GRACE_MS - down_ms)
        return Observation("stranded", reason=NEVER_STARTED, down_ms=down_ms)

    async def _classify_exit(
        self, container: Container, row: Service, rules: BootRules
    ) -> Observation | None:
        """Classifies the exit of a container that was expected to run. Returns None if the container was stopped."""
        engine = container.engine
        if container.policy not in (rules.policies or ()):
            return None
        ended_ago_ms = row.since_ms or 0
        if ended_ago_ms < FIRST_CLEANUP_MS:  # this may be the first half of a restart
            self._recheck_in(FIRST_CLEANUP_MS - ended_ago_ms)
            return Observation("unknown")
        if await ended_with_engine(engine, parse_time_ms(container.state.get("FinishedAt")) or 0):
            return Observation("unknown")
        if await ended_by_itself(container):
            return Observation("ended", reason="exited without a stop request, and was not restarted")
        return None


async def _is_down_after_engine_crash(container: Container) -> bool:
    """Returns True if Docker, recovering from its own crash, stopped a container and failed to restart it."""
    if container.policy not in DOCKER_POLICIES:
        return False
    started_ms = parse_time_ms(container.state.get("StartedAt")) or 0
    ended_ms = parse_time_ms(container.state.get("FinishedAt")) or 0
    return await ended_by_engine_start(container.engine, started_ms, ended_ms)


def _stop_observation(tracked: TrackedService, down_ms: int, boot: Boot) -> Observation:
    stopped_us = tracked.stopped_us if tracked.was_expected else max(1, boot.age_ms - down_ms) * 1000
    return Observation("stopped", down_ms=down_ms, stopped_us=stopped_us)


def _may_be_recreated(tracked: TrackedService, boot: Boot) -> bool:
    """Returns True if a container that should be running was removed so recently that it may be about to be recreated."""
    is_recent = boot.age_ms - tracked.stopped_us // 1000 < RECREATION_MS
    return tracked.boot == boot.id and (tracked.is_expected or (tracked.was_expected and is_recent))


def _latest_run(container: Container, row: Service) -> Run | None:
    """Returns the restart count and timing of a container's latest start, for detecting restart loops.

    Returns None unless the container engine has been restarting the container automatically.
    """
    started_ms = parse_time_ms(container.state.get("StartedAt"))
    ended_ms = parse_time_ms(container.state.get("FinishedAt"))
    if not row.restarts or row.wanted_as is not None or started_ms is None or ended_ms is None:
        return None
    if row.state == "running":
        return Run(row.restarts, started_ms, row.since_ms or 0, delay_ms=max(0, started_ms - ended_ms))
    # Podman has no state `restarting`: between two runs, a container has simply exited.
    is_between_runs = container.engine.is_libpod and (row.since_ms or 0) < PODMAN_CLEANUP_MS
    if row.state == "restarting" or is_between_runs:
        return Run(row.restarts, started_ms, ended_ms - started_ms, delay_ms=RESTART_DELAY_MAX_MS)
    return None


def _as_looping(row: Service) -> Service:
    """Returns a container's row marked as being in a restart loop.

    A row that already reports a crash is returned unchanged, so that it still shows the exit status.
    """
    if row.bad and row.reason != "ended":
        return row
    state = row.state if row.state == "running" else "restarting"
    return msgspec.structs.replace(row, state=state, reason=LOOP_REASON, bad=True, is_looping=True)


def _classify_after_boot(container: Container, rules: BootRules, boot: Boot) -> Observation:
    """Decides by its restart policy whether a container that is down since the reboot should have started."""
    policy = container.policy
    if policy in (rules.policies or ()):
        # Engines skip such a container only after a requested stop, which the agent may have missed.
        was_stopped = policy == "unless-stopped" and container.state.get("ExitCode") != LOST_STATUS
        return Observation("released" if was_stopped else "pending")
    if policy == "no":
        return Observation("noted", reason=f"{DOWN_SINCE_BOOT}: no restart policy")
    if rules.policies is None and boot.age_ms < BOOT_GRACE_MS:
        return Observation("unknown")  # systemd is often too busy to respond during a boot
    reason = f"{container.engine.name} doesn't apply the restart policy {policy} at boot"
    if policy == "always" and rules.policies is not None:
        return Observation("pending", reason=reason)
    return Observation("noted", reason=f"{DOWN_SINCE_BOOT}: {reason}")
