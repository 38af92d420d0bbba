"""Finds systemd units by name, and applies an operator's commands to them."""

import asyncio
import contextlib
import logging
import os
from typing import Any

from agent.host.services.service import (
    EXITED,
    START_CHECK_S,
    Outcome,
    State,
    check_not_protected,
    lookup_error,
    unit_reason,
    unit_state,
)
from agent.host.services.systemd.journalctl import FailureMessages, with_message
from agent.host.services.systemd.reload_result import reload_failure
from agent.host.services.systemd.systemd_dbus import (
    MANAGER,
    ROOT,
    UNIT,
    Bus,
    SystemdConnection,
    find_buses,
    open_systemd,
)
from agent.host.services.systemd.unit_crashes import last_crash
from agent.host.services.systemd.unit_details import (
    read_all_names,
    starts_with_host,
    trigger_note,
    unmet_condition,
)
from agent.host.services.systemd.unit_rows import RESULT_PROPERTIES
from agent.spec.unit_names import SUFFIX
from agent.system.runtime.event_log import wall_ms
from discovery.error_log import log_and_ignore
from discovery.errors import Refused, Unreachable

logger = logging.getLogger(__name__)

JOB_TIMEOUT_S = 20.0
"""Time that an operation waits for its systemd job. A longer job is reported as accepted and continues."""
STOP_CHECK_S = 1.0
"""Interval of polling a service that is still stopping after JOB_TIMEOUT_S."""
JOB_METHODS = {"start": "StartUnit", "stop": "StopUnit", "restart": "RestartUnit", "reload": "ReloadUnit"}
BOOT_VERBS = ("enable", "disable")
"""Commands that change only whether a unit starts at boot. They apply to timers and sockets too."""
FIXED_FILE_STATES = {
    "static": "it has no [Install] section; `qd service {node}/{name}` shows what starts it",
    "generated": "it is generated from another file; for an init script, use `qd run {node} -- systemctl {verb} {name}`",
    "transient": "it has no unit file; it ends at the next boot, or with `qd stop {node}/{name}`",
}
"""Explanations of the unit file states that `enable` and `disable` can't change."""
JOB_RESULTS = {
    "canceled": "cancelled by another command",
    "dependency": "a unit that it needs did not start",
    "timeout": "it took too long",
    "invalid": "it isn't running",
}


async def find_unit(name: str) -> tuple[Bus, str] | None:
    """Returns the bus of the systemd instance that has a unit, and the unit's canonical name; None if there is none.

    Raises Refused `no_answer` if an instance that may have the unit doesn't respond.
    """
    errors = []
    for bus in await find_buses():
        try:
            async with open_systemd(bus) as manager:
                path = await manager.load_unit(name)
                state, canonical_name = await manager.get_all(path, "Unit.LoadState", "Unit.Id")
                if state not in ("not-found", "bad-setting", "error"):
                    return bus, str(canonical_name)
        except Refused:
            logger.debug("a systemd instance refused to load a unit; trying the next")
        except Unreachable as error:
            logger.debug("can't look up a unit: systemd doesn't respond (user instance: %s)", bus.own)
            # A user bus that fails at once is only a leftover socket.
            if not bus.own or isinstance(error.__cause__, TimeoutError):
                errors.append(str(error))
    if errors:
        raise lookup_error(name, [*errors, "`systemctl status dbus` on its host shows why"])
    return None


async def has_failed_reload(name: str) -> bool:
    """Returns True if a service runs, and its last reload has failed."""
    found_unit = await find_unit(name) if name.endswith(SUFFIX) else None
    if found_unit is None:
        return False
    bus, _ = found_unit
    async with open_systemd(bus) as manager:
        path = await manager.load_unit(name)
        return await _read_state(manager, path) == "running" and bool(
            await reload_failure(manager, name, path)
        )


async def check_controllable(verb: str, name: str, own_unit: str | None, node: str) -> Bus:
    """Checks that this agent may apply a command to a unit, and returns the unit's bus.

    Raises Refused `unknown` if the unit doesn't exist, `off_limits` if the unit is protected or isn't a service, or
    `not_permitted` for a system unit if the agent isn't root.
    """
    found_unit = await find_unit(name)
    if found_unit is None:
        raise Refused("unknown", f"{node}/{name}: no such unit")
    if not name.endswith(SUFFIX) and verb not in BOOT_VERBS:
        advice = f"`qd run {node} -- systemctl {verb} {name}` does"
        raise Refused("off_limits", f"{name} isn't a service, so `qd` doesn't {verb} it; {advice}")

    bus, _ = found_unit
    async with open_systemd(bus) as manager:
        names = await read_all_names(manager, name)
    check_not_protected(names, own_unit, node)
    if not bus.own and os.geteuid() != 0:
        problem = f"{name} is a system unit, and the agent of {node} runs as an ordinary user"
        raise Refused("not_permitted", f"{problem}; only an agent that runs as root can do this")
    return bus


class UnitControl:
    """Applies an operator's commands to systemd units."""

    def __init__(self, failure_messages: FailureMessages) -> None:
        self._failure_messages = failure_messages
        self._late_stops: set[asyncio.Task[None]] = set()

    async def control(self, verb: str, name: str, own_unit: str | None, node: str) -> Outcome:
        """Applies a command to a unit. Raises Refused if the command is not allowed or fails."""
        bus = await check_controllable(verb, name, own_unit, node)
        async with open_systemd(bus) as manager:
            path = await manager.load_unit(name)
            if verb not in ("stop", "disable") and await manager.get(path, UNIT, "LoadState") == "masked":
                systemctl = "systemctl --user" if bus.own else "systemctl"
                fix = f"`qd run {node} -- {systemctl} unmask {name}` allows it again"
                raise Refused("failed", f"{name} is masked on {node}, so it can't be started; {fix}")
            if verb in BOOT_VERBS:
                return await _set_enabled(manager, path, verb, name, node)
            if verb == "reload":
                return await self._reload(manager, path, name, node)

            result, state, reason = await _run_job(manager, path, verb, name)
            logger.debug("%s %s: %s, the unit is %s", verb, name, result, state)
            if verb == "stop" and result != "failed":
                if state == "stopping":
                    self._watch_late_stop(bus, name)
                note = await trigger_note(manager, name, node)
                if note:
                    summary = reason or f"{name} is stopped"
                    reason = f"{summary}, but {note}"
                return result, state, reason

            # systemd reports success for a start that it skipped because of a condition.
            if state == "stopped":
                condition = await unmet_condition(manager, path)
                if condition:
                    raise Refused("failed", f"{name} did not {verb}: {condition} is not met on {node}")
            failure = await self._find_failure(manager, path, name, result, reason)
        if failure is not None:
            raise Refused("failed", f"{name} did not {verb}: {failure}; `qd logs {node}/{name}` shows more")
        return result, state, reason

    async def _reload(self, manager: SystemdConnection, path: str, name: str, node: str) -> Outcome:
        if await _read_state(manager, path) in ("stopped", "failed"):
            raise Refused("not_running", f"{name} isn't running; `qd start {node}/{name}` starts it")
        if not await manager.get(path, UNIT, "CanReload"):
            raise Refused("unsupported", f"{name} has no reload command; use `qd restart {node}/{name}`")

        result, state, reason = await _run_job(manager, path, "reload", name)
        if result == "failed" or state == "stopped":
            effect = "keeps running" if state == "running" else "is no longer running"
            raise Refused("failed", f"{name} did not reload, and {effect}; `qd logs {node}/{name}` shows why")
        if result == "done" and (failure := await reload_failure(manager, name, path)):
            raise Refused("failed", f"{name} did not reload, and keeps running: {failure}")
        return result, state, reason or f"{name} has reloaded"

    def _watch_late_stop(self, bus: Bus, name: str) -> None:
        task = asyncio.create_task(_clear_failure_after_stop(bus, name))
        self._late_stops.add(task)
        task.add_done_callback(self._late_stops.discard)

    async def _find_failure(
        self, manager: SystemdConnection, path: str, name: str, result: str, reason: str | None
    ) -> str | None:
        """Returns why a command on a unit failed, given its systemd job's result and reason; None if it succeeded."""
        if not reason:
            # systemd may already have restarted a crashed service, in which case only the journal shows the crash.
            started_ms = wall_ms() - round(START_CHECK_S * 1000)
            # After a timeout, the result of the job decides.
            with log_and_ignore(logger, "searching the journal for a crash", TimeoutError):
                crash = await last_crash(name, started_ms, own=manager.bus.own)
                if crash is not None:
                    return crash
        if result != "failed":
            return None
        failure = unit_reason(*await manager.get_all(path, *RESULT_PROPERTIES)) or reason or "it exited"
        changed_us = await manager.get(path, UNIT, "StateChangeTimestampMonotonic")
        message = await self._failure_messages.message_of(name, changed_us, own=manager.bus.own)
        return with_message(failure, message)


async def _read_state(manager: SystemdConnection, path: str) -> State:
    return unit_state(*await manager.get_all(path, "Unit.ActiveState", "Unit.SubState"))


async def _set_enabled(manager: SystemdConnection, path: str, verb: str, name: str, node: str) -> Outcome:
    """Enables or disables a unit as systemctl does, without starting or stopping it."""
    file_state = await manager.get(path, UNIT, "UnitFileState")
    if file_state in FIXED_FILE_STATES:
        reason = FIXED_FILE_STATES[file_state].format(node=node, name=name, verb=verb)
        raise Refused("failed", f"{name} can't be {verb}d: {reason}")

    if verb == "enable":
        await manager.call(ROOT, MANAGER, "EnableUnitFiles", "asbb", [name], False, False)
    else:
        await manager.call(ROOT, MANAGER, "DisableUnitFiles", "asb", [name], False)
    await manager.call(ROOT, MANAGER, "Reload")

    reason = f"{name} is {verb}d"
    if verb == "disable" and await starts_with_host(manager, path):
        reason += ", but another unit still starts it at boot"
    return "done", await _read_state(manager, path), reason


async def _clear_failure(manager: SystemdConnection, name: str) -> None:
    """Resets the failed state of a service, as `systemctl reset-failed` does."""
    with log_and_ignore(logger, "resetting a failed unit", Refused):
        await manager.call(ROOT, MANAGER, "ResetFailedUnit", "s", name)


async def _clear_failure_after_stop(bus: Bus, name: str) -> None:
    """Waits until a slow service has stopped, and resets its failed state if systemd had to kill it."""
    with log_and_ignore(logger, "waiting for a slow stop", Refused, Unreachable):
        async with open_systemd(bus) as manager:
            path = await manager.load_unit(name)
            state = "stopping"
            while state == "stopping":
                await asyncio.sleep(STOP_CHECK_S)
                state = await _read_state(manager, path)
            if state == "failed":
                await _clear_failure(manager, name)


class _JobResults:
    """Collects the results of systemd jobs from `JobRemoved` signals."""

    def __init__(self) -> None:
        self.by_job: dict[str, str] = {}
        self._job_removed = asyncio.Event()

    def handle_signal(self, _path: str, _interface: str, member: str, body: list[Any]) -> None:
        if member == "JobRemoved" and len(body) == 4:
            _id, job, _unit, result = body
            self.by_job[job] = result
            self._job_removed.set()

    async def wait_for(self, job: str) -> None:
        """Returns when a systemd job has finished, or after JOB_TIMEOUT_S."""
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(JOB_TIMEOUT_S):
                while job not in self.by_job:
                    self._job_removed.clear()
                    await self._job_removed.wait()


async def _run_job(manager: SystemdConnection, path: str, verb: str, name: str) -> Outcome:
    """Runs a systemd start, stop, restart or reload job, and returns (`done`, `accepted` or `failed`, state, reason).

    The reason is None if the job itself went as expected.
    """
    results = _JobResults()
    await manager.keep_loaded(name)
    manager.signal_handlers.append(results.handle_signal)
    await manager.subscribe(f"interface='{MANAGER}',member='JobRemoved'")

    before = await _read_state(manager, path)
    if verb != "stop" and before == "failed":
        await _clear_failure(manager, name)  # allows a start after too many failures
    if verb == "start" and before == "running":
        return "done", "running", f"{name} is already running"
    if verb == "stop" and before in ("stopped", "failed"):
        return "done", "stopped", f"{name} was not running"

    (job,) = await manager.call(ROOT, MANAGER, JOB_METHODS[verb], "ss", name, "replace")
    await results.wait_for(job)
    if verb != "stop" and results.by_job.get(job) == "done":
        await asyncio.sleep(START_CHECK_S)  # a misconfigured program crashes within this time
    state = await _read_state(manager, path)

    job_result = results.by_job.get(job)
    if job_result is None:
        return "accepted", state, f"{name}: systemd is still working on it"
    if verb == "stop" and state == "failed":
        # A requested stop is not a failure, even if systemd had to kill the service.
        await _clear_failure(manager, name)
        return "done", "stopped", None
    if job_result != "done":
        return "failed", state, JOB_RESULTS.get(job_result, f"its job ended with {job_result}")
    if state in ("failed", "restarting"):
        return "failed", state, None
    if verb != "stop" and state == "stopped":
        return "done", state, f"{name} {EXITED}"
    return "done", state, None
