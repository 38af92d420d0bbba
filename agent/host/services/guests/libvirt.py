"""Reads the guests of libvirt's system instance from its files, which also works while its daemon is stopped."""

import contextlib
import re
from collections import deque
from collections.abc import Container
from datetime import UTC, datetime
from pathlib import Path

import msgspec

from agent.host.services.guests.guest import MAYBE_REQUESTED, Guest, GuestState, GuestType, Stop
from agent.host.services.guests.guest_files import ParsedFiles, list_folder, process_started_s
from agent.host.services.service import signal_text
from discovery.errors import Unreachable
from discovery.text import os_text

DRIVERS: dict[GuestType, str] = {"vm": "qemu", "container": "lxc"}
DAEMONS = ("libvirtd", "virtqemud")
DAEMON_PIDS_MAX = 4
LOG_TAIL_BYTES = 32_768
MIGRATED = "migrated to another host"
_STOPS = {
    # libvirt logs `shutdown` both for `virsh shutdown` and for a shutdown inside the guest.
    "shutdown": Stop("requested", reason="shut down"),
    "destroyed": Stop("requested", reason="powered off through libvirt"),
    "saved": Stop("requested", reason="saved to disk"),
    "migrated": Stop("requested", reason=MIGRATED),
    "from-snapshot": Stop("requested", reason="reverted to a snapshot"),
    "crashed": Stop("crashed"),
    "failed": Stop("crashed", reason="failed to start"),
    "daemon": Stop("crashed", reason="libvirt could not reconnect to it"),
}
"""Meaning of each reason that libvirt logs when a guest stops."""
_CONTAINER_STOP = Stop("unclear", reason=f"stopped, and libvirt doesn't record why: {MAYBE_REQUESTED}")
_PAUSE_ERRORS = {
    "ioerror": "paused after an I/O error; its storage may be full",
    "watchdog": "paused by its watchdog",
    "panicked": "its kernel has panicked",
    "post-copy failed": "paused after a failed migration",
    "api error": "libvirt could not resume it",
}
_PAUSE_OPERATIONS = ("migration", "post-copy", "save", "dump", "snapshot", "shutdown", "starting up")
"""Reasons of a pause that libvirt ends by itself."""
_STATUS = re.compile(r"<domstatus\s([^>]*)>")
_ATTRIBUTE = re.compile(r"""(\w+)=["']([^"']*)""")
_LOG_EVENT = re.compile(r"(\d{4}-\d\d-\d\d [\d:.]+)\S*: (?:starting up|shutting down, reason=([\w -]+))")
_SIGNAL = re.compile(r"terminating on signal (\d{1,2})(?: from pid (\d+)(?: \(([^<)\n][^)\n]*)\))?)?")


class _Status(msgspec.Struct, frozen=True):
    """Attributes of the status file that libvirt keeps for each active guest."""

    state: str
    reason: str
    pid: int


class Libvirt:
    """The `Hypervisor` for libvirt's QEMU and LXC drivers."""

    gap = ""

    def __init__(self, root: Path) -> None:
        self._root = str(root).rstrip("/")
        self._statuses = ParsedFiles(_parse_status)
        self._pid_files = ParsedFiles(str.strip)
        self._daemon_pids: deque[str] = deque(maxlen=DAEMON_PIDS_MAX)
        """Recent pids of libvirt's daemon, which exits when it is idle."""
        self._logs = ParsedFiles(lambda log: last_stop(log, self._daemon_pids), LOG_TAIL_BYTES)

    def read(self) -> list[Guest]:
        self._read_daemon_pids()
        guests = []
        for guest_type, driver in DRIVERS.items():
            defined = _guest_names(f"{self._root}/etc/libvirt/{driver}")
            autostarted = _guest_names(f"{self._root}/etc/libvirt/{driver}/autostart")
            active = _guest_names(f"{self._root}/run/libvirt/{driver}")
            for name in sorted(defined | active):
                guest = self._read_guest(name, guest_type, autostart=name in autostarted)
                guests.append(msgspec.structs.replace(guest, may_be_restored=name in defined))
        self._statuses.prune()
        self._logs.prune()
        return guests

    def _read_daemon_pids(self) -> None:
        for daemon in DAEMONS:
            with contextlib.suppress(PermissionError):
                pid = self._pid_files.get(f"{self._root}/run/{daemon}.pid")
                if pid and pid not in self._daemon_pids:
                    self._daemon_pids.append(pid)

    def _read_guest(self, name: str, guest_type: GuestType, *, autostart: bool) -> Guest:
        guest = Guest(
            id=os_text(name), name=os_text(name), type=guest_type, state="stopped", autostart=autostart
        )
        status = self._statuses.get(f"{self._root}/run/libvirt/{DRIVERS[guest_type]}/{name}.xml")
        # While libvirt's daemon is stopped, a status file outlives its process.
        started_s = process_started_s(status.pid) if status is not None else None
        if status is not None and started_s is not None:
            state, reason = _active_state(status)
            is_busy = status.state == "paused" and status.reason in _PAUSE_OPERATIONS
            busy = status.reason if is_busy else ""
            return msgspec.structs.replace(
                guest, state=state, reason=reason, busy=busy, pid=status.pid, started_s=started_s
            )

        if guest_type == "container":
            return msgspec.structs.replace(guest, stop=_CONTAINER_STOP)
        log = f"{self._root}/var/log/libvirt/qemu/{name}.log"
        # virtlogd rotates a log to `.0`, and logrotate to `.1`.
        stop = self._logs.get(log) or self._logs.get(f"{log}.0") or self._logs.get(f"{log}.1")
        has_migrated = stop is not None and stop.reason == MIGRATED
        return msgspec.structs.replace(guest, stop=stop, moved_to="another host" if has_migrated else "")

    def commands(self, verb: str, guest: Guest) -> list[list[str]]:
        if guest.state == "stopped":
            actions = ["start"]
        else:
            actions = {"start": [], "stop": ["shutdown"], "restart": ["reboot"]}[verb]
            if guest.state != "running":  # a paused guest can't react to a shutdown request
                actions.insert(0, "resume")
        uri = f"{DRIVERS[guest.type]}:///system"
        return [["virsh", "--connect", uri, action, "--domain", guest.name] for action in actions]


def _guest_names(folder: str) -> set[str]:
    return {name.removesuffix(".xml") for name in list_folder(folder) if name.endswith(".xml")}


def _parse_status(text: str) -> _Status:
    element = _STATUS.search(text)
    attributes = dict(_ATTRIBUTE.findall(element[1])) if element else {}
    try:
        return _Status(attributes["state"], attributes.get("reason", ""), int(attributes["pid"]))
    except (KeyError, ValueError) as error:
        raise Unreachable("libvirt: a status file in /run/libvirt is invalid; check `virsh list`") from error


def _active_state(status: _Status) -> tuple[GuestState, str]:
    """Returns (state, reason) of a guest whose process exists."""
    if status.state == "crashed":
        return "failed", _PAUSE_ERRORS["panicked"]
    if status.state == "paused" and status.reason in _PAUSE_ERRORS:
        return "failed", _PAUSE_ERRORS[status.reason]
    if status.state in ("paused", "pmsuspended"):
        return "paused", ""
    return "running", ""


def last_stop(log: str, daemon_pids: Container[str] = ()) -> Stop | None:
    """Returns how the latest run in a guest's log ended; None if the log has no run."""
    events = list(_LOG_EVENT.finditer(log))
    if not events:
        return None
    time_text, reason = events[-1].groups()
    if reason is None:  # the run has a start, but no end
        return Stop("unclear")
    stop = _STOPS.get(reason.strip().replace(" ", "-"), Stop("unclear"))

    # QEMU also exits cleanly on a signal from another program, such as earlyoom.
    run_start = events[-2].end() if len(events) > 1 else 0
    signal = _SIGNAL.search(log, run_start)
    if reason.strip() == "shutdown" and signal is not None:
        stop = _stop_by_signal(signal, daemon_pids) or stop
    try:
        at_s = datetime.fromisoformat(time_text).replace(tzinfo=UTC).timestamp()
    except ValueError:
        return stop
    return msgspec.structs.replace(stop, at_ms=round(at_s * 1000))


def _stop_by_signal(signal: re.Match[str], daemon_pids: Container[str]) -> Stop | None:
    """Returns how a guest stopped, given a signal in QEMU's log; None if libvirt sent it to complete a shutdown."""
    number, pid, program = signal.groups("")
    if pid in daemon_pids or any(daemon in program for daemon in DAEMONS):
        return None
    name = signal_text(int(number))
    if program:
        return Stop("crashed", reason=f"killed by {name} from {program}")
    # QEMU can't name a sender that has exited, or that SELinux hides. That may be a daemon that the agent never saw.
    return Stop("unclear", reason=f"ended by {name} from an unknown process: {MAYBE_REQUESTED}")
