"""Reads details of a systemd unit: whether it starts at boot, its unmet conditions, triggers and timers."""

import glob
import itertools
import logging
import re
import time
from collections.abc import Sequence
from pathlib import Path
from typing import Any, NamedTuple

from agent.host.services.service import unit_reason
from agent.host.services.systemd.systemd_dbus import SystemdConnection
from agent.host.services.timer_jobs import TimerJob
from agent.spec.unit_names import SUFFIX
from agent.system.files.path_calls import call_on_path
from discovery.error_log import log_and_ignore
from discovery.errors import Refused

logger = logging.getLogger(__name__)

TRIGGER_TIMES = {
    "socket": "at the next connection",
    "timer": "when it is due",
    "path": "when its path changes",
}
"""Phrase for messages that says when a socket, timer or path unit starts its service."""
REPEATING = frozenset({"OnUnitActiveUSec", "OnUnitInactiveUSec"})
"""Monotonic timer settings that fire repeatedly. Others, such as OnBootSec=, only delay a single start."""
UNSET_US = 2**63
UNIT_LINKS = Path("/etc/systemd/system")
INDIRECT_FILE_STATES = frozenset({"static", "indirect", "generated"})
"""Unit file states of units that aren't enabled themselves, but that other units may start; see systemctl(1)."""
RUNTIME_FOLDER = Path("/run/systemd")
ENABLED_DURING_BOOT = ("ceph-osd@",)
"""Prefixes of units that a service enables with `--runtime` at every boot, as ceph-volume does."""
BOOT_TARGETS = frozenset(
    {"default.target", "graphical.target", "multi-user.target", "basic.target", "sysinit.target"}
)


async def starts_with_host(manager: SystemdConnection, path: str) -> bool | None:
    """Returns True if a unit starts when its host boots, and None if the unit has no file.

    The state of the unit file doesn't settle this. A disabled unit starts if an enabled one wants it, and a unit that is
    enabled only for a missing service doesn't. Activation by a socket or a timer doesn't count.
    """
    (file_state,) = await manager.get_all(path, "Unit.UnitFileState")
    if not file_state:
        return None
    name = _unit_name(path)
    if not await _can_be_pulled_in(name, file_state):
        return False
    if await _is_wanted_at_boot(manager, path, {name}):
        return True
    if file_state != "enabled":
        return False
    # systemd doesn't report the link from a service that is missing.
    is_enabled_for_a_service = await _has_link(UNIT_LINKS, f"*{SUFFIX}.*", name)
    return not is_enabled_for_a_service


async def _can_be_pulled_in(name: str, file_state: str) -> bool:
    """Returns True if a unit could be started as a dependency of another unit at the next boot.

    The unit file, and the symlinks that enable it, must still exist after the reboot.
    """
    if file_state != "enabled-runtime":
        return file_state in {"enabled", "disabled", "linked", *INDIRECT_FILE_STATES}
    # A reboot undoes `systemctl enable --runtime`, but a generator writes its links again. Debian starts
    # postgresql@15-main and postfix@- that way.
    return name.startswith(ENABLED_DURING_BOOT) or await _has_link(RUNTIME_FOLDER, "generator*/*", name)


async def _is_wanted_at_boot(manager: SystemdConnection, path: str, seen: set[str]) -> bool:
    """Returns True if a boot target, a device or an enabled unit depends on a unit, directly or indirectly.

    Scopes are ignored, because they don't survive a reboot. Otherwise a login would make `user@UID.service` count.
    """
    dependents = await manager.get_all(path, "Unit.WantedBy", "Unit.RequiredBy", "Unit.BoundBy")
    names = {name for name in itertools.chain(*dependents) if not name.endswith(".scope")} - seen
    if any(name in BOOT_TARGETS or not name.endswith((SUFFIX, ".target")) for name in names):
        return True

    seen |= names
    for name in sorted(names):
        other = await manager.load_unit(name)
        file_state, aliases = await manager.get_all(other, "Unit.UnitFileState", "Unit.Names")
        if file_state == "enabled" or "default.target" in aliases:
            return True
        if await _can_be_pulled_in(name, file_state) and await _is_wanted_at_boot(manager, other, seen):
            return True
    return False


async def _has_link(root: Path, folders: str, name: str) -> bool:
    """Returns True if a folder below `root` that matches the glob `folders` has a symlink for the unit `name`."""
    pattern = f"{folders}/{glob.escape(name)}"
    try:
        return await call_on_path(root, lambda: any(root.glob(pattern)))
    except OSError as error:
        logger.debug("can't search %s for links to %s: %s", root, name, error)
        return False


async def read_all_names(manager: SystemdConnection, name: str) -> list[str]:
    """Returns `name`, all other names of the unit, and the path of its unit file if it has one."""
    path = await manager.load_unit(name)
    aliases, unit_file = await manager.get_all(path, "Unit.Names", "Unit.FragmentPath")
    names = [name, *aliases]
    if unit_file:
        names.append(unit_file)
    return names


def _unit_name(path: str) -> str:
    """Decodes the name of a unit from its D-Bus object path."""
    return re.sub(r"_([0-9a-f]{2})", lambda code: chr(int(code[1], 16)), path.rpartition("/")[2])


async def unmet_condition(manager: SystemdConnection, path: str) -> str:
    """Returns the unmet condition that prevented a service's last start, in unit file syntax; empty if there was none."""
    for kind in ("Condition", "Assert"):
        tried_at, was_met, conditions = await manager.get_all(
            path, f"Unit.{kind}TimestampMonotonic", f"Unit.{kind}Result", f"Unit.{kind}s"
        )
        if tried_at and not was_met:
            text = condition_text(conditions)
            if text:  # empty if an ExecCondition= failed
                return text

    result, commands = await manager.get_all(path, "Service.Result", "Service.ExecCondition")
    if result == "exec-condition":
        failed_argvs = [argv for _program, argv, *_, exit_status in commands if exit_status]
        return " and ".join(f"ExecCondition={' '.join(argv)}" for argv in failed_argvs)
    return ""


async def has_unmet_condition(manager: SystemdConnection, path: str) -> bool:
    """Returns True if systemd skipped a unit's last start because a `Condition…=` setting wasn't met.

    `Assert…=` settings aren't considered, because a failed assertion is an error.
    """
    tried_at, was_met = await manager.get_all(
        path, "Unit.ConditionTimestampMonotonic", "Unit.ConditionResult"
    )
    return bool(tried_at) and not was_met


def condition_text(conditions: list[Any]) -> str:
    """Formats the failed entries of a unit's `Conditions` or `Asserts` property in unit file syntax.

    Each entry is (name, is OR-ed with others, is negated, value, result). A negative result means failed.
    """
    alternatives = []
    mandatory = []
    for name, is_alternative, is_negated, value, result in conditions:
        if result >= 0:
            continue
        negation = "!" if is_negated else ""
        if is_alternative:
            alternatives.append(f"{name}=|{negation}{value}")
        else:
            mandatory.append(f"{name}={negation}{value}")
    return " and ".join(mandatory or alternatives)


class _Timer(NamedTuple):
    """State of a repeating systemd timer."""

    name: str
    is_active: bool
    activated_us: int
    last_trigger_us: int
    random_delay_us: int
    due_ms: list[int]


def is_repeating(calendar: Sequence[object], monotonic: Sequence[tuple[str, int, int]]) -> bool:
    """Returns True if a timer with these values of TimersCalendar and TimersMonotonic fires repeatedly."""
    return bool(calendar) or any(setting in REPEATING for setting, *_ in monotonic)


async def _read_timer(manager: SystemdConnection, name: str) -> _Timer | None:
    """Reads the state of a timer unit; None if the timer fires only once."""
    timer = await manager.load_unit(name)
    properties = await manager.get_all(
        timer,
        *("Unit.ActiveState", "Unit.ActiveEnterTimestamp"),
        *("Timer.TimersCalendar", "Timer.TimersMonotonic", "Timer.RandomizedDelayUSec"),
        *("Timer.NextElapseUSecRealtime", "Timer.NextElapseUSecMonotonic", "Timer.LastTriggerUSec"),
    )
    state, entered_us, calendar, monotonic, delay_us, realtime_us, monotonic_us, last_us = properties
    if not is_repeating(calendar, monotonic):
        return None
    return _Timer(
        name=name,
        is_active=state == "active",
        activated_us=entered_us,
        last_trigger_us=last_us,
        random_delay_us=delay_us,
        due_ms=due_times_ms(realtime_us, monotonic_us),
    )


async def _read_timers(manager: SystemdConnection, path: str) -> list[_Timer]:
    """Reads the repeating timers that start a service."""
    (triggers,) = await manager.get_all(path, "Unit.TriggeredBy")
    timers: list[_Timer] = []
    for name in triggers:
        if not name.endswith(".timer"):
            continue
        with log_and_ignore(logger, "reading a timer", Refused):
            timer = await _read_timer(manager, str(name))
            if timer is not None:
                timers.append(timer)
    return timers


async def read_job(manager: SystemdConnection, path: str) -> TimerJob | None:
    """Reads the schedule and last result of a timer-driven service; None if no timer starts the service repeatedly."""
    timers = await _read_timers(manager, path)
    if not timers:
        return None

    active, pid, result, status, code, began_us = await manager.get_all(
        path,
        "Unit.ActiveState",
        "Service.MainPID",
        "Service.Result",
        "Service.ExecMainStatus",
        "Service.ExecMainCode",
        "Service.ExecMainStartTimestamp",
    )
    active_timers = [timer for timer in timers if timer.is_active]
    # `began_us` is when the service's process started, `last_trigger_us` when a timer fired, and `activated_us` when
    # the timer itself was started. A time of 0 means never, and a pid of 0 means no process.
    last_start_us = max(began_us, *(timer.last_trigger_us for timer in timers))
    scheduled_us = min((timer.activated_us for timer in active_timers), default=0)
    return TimerJob(
        timers=tuple(timer.name for timer in timers),
        is_scheduled=bool(active_timers),
        is_running=pid != 0,
        began_ms=last_start_us // 1000 or None,
        failure=unit_reason(result, status, code) or "",
        due_ms=min((due_ms for timer in active_timers for due_ms in timer.due_ms), default=None),
        spread_ms=max(timer.random_delay_us for timer in timers) // 1000,
        scheduled_ms=scheduled_us // 1000 or None,
        # systemd also reports "success" for a service that has never run, or is still running.
        has_succeeded=bool(began_us) and not pid and result == "success" and active != "activating",
    )


def due_times_ms(realtime_us: int, monotonic_us: int) -> list[int]:
    """Converts a timer's next wall-clock and monotonic deadlines to Unix milliseconds, omitting unset ones."""
    deadlines_us = [realtime_us] if 0 < realtime_us < UNSET_US else []
    if 0 < monotonic_us < UNSET_US:
        deadlines_us.append(monotonic_us + (time.time_ns() - time.monotonic_ns()) // 1000)
    return [each // 1000 for each in deadlines_us]


async def active_triggers(manager: SystemdConnection, name: str) -> list[str]:
    """Returns the sockets, timers and paths that start a service again after it was stopped."""
    active = []
    (triggers,) = await manager.get_all(await manager.load_unit(name), "Unit.TriggeredBy")
    for trigger in triggers:
        with log_and_ignore(logger, "reading a unit's trigger", Refused):
            state, sub = await manager.get_all(
                await manager.load_unit(trigger), "Unit.ActiveState", "Unit.SubState"
            )
            if state == "active" and sub != "elapsed":  # an elapsed timer is never due again
                active.append(str(trigger))
    return active


async def trigger_note(manager: SystemdConnection, name: str, node: str) -> str:
    """Returns a warning that a socket, timer or path unit will reactivate a stopped service; empty if none will."""
    triggers = await active_triggers(manager, name)
    if not triggers:
        return ""
    when = TRIGGER_TIMES.get(triggers[0].rpartition(".")[2], "later")
    systemctl = "systemctl --user" if manager.bus.own else "systemctl"
    stop_all = f"`qd run {node} -- {systemctl} stop {' '.join(triggers)} {name}`"
    return f"{triggers[0]} starts it again {when}; {stop_all} stops both"


async def state_age_ms(manager: SystemdConnection, path: str, state: str, changed_us: int) -> int | None:
    """Returns how long a unit has been in `state`. `changed_us` is its last state change, which may be a reload."""
    if state == "running":
        (active_us,) = await manager.get_all(path, "Unit.ActiveEnterTimestampMonotonic")
        changed_us = active_us or changed_us
    if not changed_us:
        return None
    return max(0, round(time.clock_gettime(time.CLOCK_MONOTONIC) * 1000) - changed_us // 1000)
