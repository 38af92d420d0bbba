"""Builds service rows from the D-Bus properties of systemd units."""

import asyncio
import logging
import time
from collections.abc import Mapping
from pathlib import Path

from msgspec.structs import replace

from agent.host.services.service import EXITED, Service, State, unit_reason, unit_state
from agent.host.services.systemd.journalctl import FailureMessages, with_message
from agent.host.services.systemd.reload_result import reload_failure
from agent.host.services.systemd.systemd_dbus import SystemdConnection, UnitRow
from agent.host.services.systemd.unit_details import (
    INDIRECT_FILE_STATES,
    read_job,
    starts_with_host,
    state_age_ms,
    unmet_condition,
)
from agent.host.services.systemd.unit_ends import UnitExitCauses, monotonic_us, read_snapshot
from agent.host.services.systemd.unit_lifetime import is_lost_at_reboot
from agent.spec.unit_names import SUFFIX
from agent.system.files.path_calls import call_on_path
from agent.system.runtime.event_log import wall_ms
from discovery.error_log import log_and_ignore
from discovery.errors import Refused

logger = logging.getLogger(__name__)

UNSET_COUNT = 2**63
LISTED_STATES = frozenset(
    [
        *("enabled", "enabled-runtime", "disabled", "linked", "linked-runtime", "masked", "masked-runtime"),
        *("transient", *INDIRECT_FILE_STATES),
    ]
)
"""Unit file states, from systemctl(1), of services that are listed even while inactive. Aliases are not listed."""
RESULT_PROPERTIES = ("Service.Result", "Service.ExecMainStatus", "Service.ExecMainCode")


def brief_row(unit: UnitRow, wanted_as: str | None = None) -> Service:
    """Returns a row with only the name and state of a unit, which needs no further D-Bus request."""
    state = unit_state(unit.active, unit.sub)
    is_down = state in ("failed", "restarting")
    return Service(name=unit.name, kind="unit", state=state, wanted_as=wanted_as, bad=is_down)


def aged(row: Service, read_at: float) -> Service:
    """Returns a cached row with `since_ms` advanced by the time since `read_at`, when the row was read."""
    if row.since_ms is None:
        return row
    return replace(row, since_ms=row.since_ms + round((time.monotonic() - read_at) * 1000))


class UnitDescriber:
    """Converts loaded systemd units to service rows, with the journal's explanation for each failure."""

    def __init__(self, failure_messages: FailureMessages) -> None:
        self.failure_messages = failure_messages
        self.ends = UnitExitCauses()

    def is_pending(self, name: str) -> bool:
        """Returns True while the journal is being searched for the cause of a unit's exit."""
        return self.failure_messages.is_pending(name) or self.ends.is_pending(name)

    async def describe(self, manager: SystemdConnection, unit: UnitRow, wanted_as: str | None) -> Service:
        """Returns the service row of a loaded unit, with only its name and state if the unit disappears meanwhile.

        `wanted_as` names the daemon in the spec that manages the unit, if any.
        """
        row = brief_row(unit, wanted_as)
        with log_and_ignore(logger, "describing a unit", Refused):
            if unit.name.endswith(SUFFIX):
                return await self._describe_service(manager, unit, row)
            if row.bad:
                return await self._describe_other(manager, unit, row)
        return row

    async def _describe_service(self, manager: SystemdConnection, unit: UnitRow, row: Service) -> Service:
        """Adds the reason, age, process and boot behaviour to the row of a `.service` unit.

        `row.bad`, which marks the service as a problem, is initially set for every failed or restarting unit. It is
        cleared here if the unit was stopped on request, or is restarting after a clean exit.
        """
        changed_us, pid, restarts = await manager.get_all(
            unit.path, "Unit.StateChangeTimestampMonotonic", "Service.MainPID", "Service.NRestarts"
        )
        if row.state == "running" and await reload_failure(manager, unit.name, unit.path):
            row = replace(row, reload_failed=True)
        failure = await _read_failure(manager, unit.path, row.state) if row.bad else None
        if row.state == "restarting" and pid:  # systemd restarted the service after it was listed
            row = replace(row, state="running")

        # systemd also marks a service as failed if it exits uncleanly at a requested stop.
        may_be_stopped = row.state == "failed" and row.wanted_as is None
        was_stopped = may_be_stopped and await self.ends.failed_on_request(manager, unit.name, unit.path)
        if was_stopped:
            row = replace(row, state="stopped", bad=False)
        has_failed = not was_stopped and (row.state == "failed" or failure is not None)

        with log_and_ignore(logger, "reading the details of a service", Refused):
            reason: str | None
            if has_failed:
                message = await self.failure_messages.message_of(unit.name, changed_us, own=manager.bus.own)
                reason = with_message(failure, message)
            else:
                reason = _harmless_exit_reason(unit, row.state, failure, was_stopped=was_stopped)

            job = await read_job(manager, unit.path) if row.state in ("failed", "stopped") else None
            timer_status = "" if job is None else job.status(wall_ms())
            if timer_status:
                reason = f"{reason}; {timer_status}" if reason else timer_status
            elif row.state == "stopped" and (condition := await unmet_condition(manager, unit.path)):
                reason = f"{condition} is not met"

            since_ms = await state_age_ms(manager, unit.path, row.state, changed_us)
            enabled = await starts_with_host(manager, unit.path)
            by_hand = not enabled and await _runs_until_reboot(manager, unit, row.state)
            return replace(
                row,
                reason=reason,
                timer_status=timer_status,
                has_exited=unit.sub == "exited",
                bad=has_failed,
                since_ms=since_ms,
                pid=pid or None,
                # systemd reports a huge number for a count that isn't set.
                restarts=restarts if restarts < UNSET_COUNT else None,
                enabled=enabled,
                by_hand=by_hand,
                restorable=by_hand and await _is_restorable(manager, unit.path),
            )
        return row  # systemd refused a request for the details

    async def _describe_other(self, manager: SystemdConnection, unit: UnitRow, row: Service) -> Service:
        """Describes a failed mount, socket or timer, which has no process of its own."""
        kind = unit.name.rpartition(".")[2].capitalize()
        changed_us, result = await manager.get_all(
            unit.path, "Unit.StateChangeTimestampMonotonic", f"{kind}.Result"
        )
        message = await self.failure_messages.message_of(unit.name, changed_us, own=manager.bus.own)
        reason = message or unit_reason(result, status=1, code=1)
        since_ms = max(0, (monotonic_us() - changed_us) // 1000)
        return replace(row, reason=reason, since_ms=since_ms)


async def _read_failure(manager: SystemdConnection, path: str, state: State) -> str | None:
    """Returns why a service's last run failed; None after a clean exit or a planned restart by `RuntimeMaxSec=`."""
    failure = unit_reason(*await manager.get_all(path, *RESULT_PROPERTIES))
    if failure and state == "restarting" and await _reached_runtime_limit(manager, path):
        return None
    return failure


def _harmless_exit_reason(
    unit: UnitRow, state: State, failure: str | None, *, was_stopped: bool
) -> str | None:
    """Returns the text that explains an exit which doesn't count as a failure; None if there is nothing to explain.

    `was_stopped` means that systemd reported `failure` only because the service exited uncleanly at a requested stop.
    """
    if was_stopped:
        return f"stopped on request ({failure})"
    if unit.sub == "exited" or state == "restarting":
        return EXITED
    return None


async def _runs_until_reboot(manager: SystemdConnection, unit: UnitRow, state: State) -> bool:
    """Returns True if a service that isn't enabled has running processes, and would stay down after a reboot."""
    has_processes = state == "running" and unit.sub != "exited"
    return has_processes and await is_lost_at_reboot(manager, unit.name, unit.path)


async def _is_restorable(manager: SystemdConnection, path: str) -> bool:
    """Returns True if a unit's file survives a reboot, and Pacemaker hasn't started the unit."""
    file, drop_ins = await manager.get_all(path, "Unit.FragmentPath", "Unit.DropInPaths")
    # Generators write their files again at each boot.
    is_transient = file.startswith("/run/") and "/systemd/generator" not in file
    return not is_transient and not any(each.endswith("/50-pacemaker.conf") for each in drop_ins)


async def _reached_runtime_limit(manager: SystemdConnection, path: str) -> bool:
    """Returns True if `RuntimeMaxSec=` ended a service's last run. systemd reports that like any other timeout."""
    (result,) = await manager.get_all(path, "Service.Result")
    if result != "timeout":
        return False
    (limit_us,) = await manager.get_all(path, "Service.RuntimeMaxUSec")
    unit = await read_snapshot(manager, path)
    (main_started_us,) = await manager.get_all(path, "Service.ExecMainStartTimestampMonotonic")
    has_started = unit.ready_us >= main_started_us
    return bool(has_started and 0 < limit_us <= unit.stopping_us - unit.ready_us)


async def with_installed_services(
    manager: SystemdConnection, rows: list[Service], loaded: Mapping[str, UnitRow]
) -> list[Service]:
    """Returns `rows` plus a row for each other installed service, all with their aliases."""
    unit_files = await manager.unit_files(
        without=(unit.name for unit in loaded.values() if _has_own_file(unit))
    )
    paths = {path: state for path, state in unit_files.items() if not _is_masked_by_package(path, state)}
    files = {path.name: state for path, state in paths.items()}
    aliases = await _read_aliases(paths)

    names = {name for name in (*loaded, *files) if not name.endswith("@.service")}  # without templates
    inactive = names.difference(row.name for row in rows)
    inactive_rows = await asyncio.gather(
        *(_inactive_row(manager, name, files, loaded.get(name)) for name in inactive)
    )
    rows = rows + [row for row in inactive_rows if row is not None]
    return [replace(row, aliases=aliases.get(row.name, ())) for row in rows]


def _has_own_file(unit: UnitRow) -> bool:
    """Returns False for a masked or broken unit, and for an instance of a template."""
    return unit.load == "loaded" and "@" not in unit.name


def _is_masked_by_package(path: Path, file_state: str) -> bool:
    """Returns True if a package ships a unit as masked, as opposed to an administrator masking it on this host."""
    return file_state == "masked" and path.parts[1] in ("lib", "usr")


async def _read_aliases(file_states: Mapping[Path, str]) -> dict[str, tuple[str, ...]]:
    """Resolves the unit files that are alias symlinks, and returns the alias names by unit name."""
    links = [path for path, state in file_states.items() if state == "alias"]
    resolved = await call_on_path("a unit file", lambda: [(link, link.resolve()) for link in links])
    aliases: dict[str, tuple[str, ...]] = {}
    for link, target in resolved:
        aliases[target.name] = (*aliases.get(target.name, ()), link.name)
    return aliases


def _file_state(name: str, files: Mapping[str, str]) -> str:
    """Returns the state of a unit's file, or of the template file for an instance. Empty if there is no file."""
    stem, at, _ = name.removesuffix(".service").partition("@")
    return files.get(name) or files.get(f"{stem}@.service" if at else name) or ""


async def _inactive_row(
    manager: SystemdConnection, name: str, files: Mapping[str, str], unit: UnitRow | None
) -> Service | None:
    """Describes a service that isn't running. Returns None for an alias, and for a static unit without a timer."""
    file_state = _file_state(name, files)
    if unit is not None and _has_own_file(unit):
        with log_and_ignore(logger, "reading the state of a unit file", Refused):
            (file_state,) = await manager.get_all(unit.path, "Unit.UnitFileState")
    if file_state not in LISTED_STATES:
        return None
    row = Service(name=name, kind="unit", state="stopped", enabled=file_state == "enabled")
    if file_state.startswith("masked"):
        row = replace(row, reason="masked: it can't be started")
    if unit is None:  # not loaded, so only its file is known
        return None if file_state == "static" else row
    with log_and_ignore(logger, "describing an inactive unit", Refused):
        job = await read_job(manager, unit.path)
        if job is None and file_state == "static":
            return None  # a helper that only other units start
        if file_state != "enabled":  # an enabled unit may still pull this service in
            row = replace(row, enabled=await starts_with_host(manager, unit.path))
        if job is not None:
            row = replace(row, reason=job.status(wall_ms()))
        elif row.enabled:
            condition = await unmet_condition(manager, unit.path)
            if condition:
                row = replace(row, reason=f"{condition} is not met")
    return row
