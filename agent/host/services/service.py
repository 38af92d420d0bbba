"""Data model shared by daemons, units, containers and guests, with pure rules for their names, states and filtering."""

import functools
import re
from collections.abc import Collection, Iterable, Mapping
from os import CLD_DUMPED, CLD_KILLED
from typing import Literal, NamedTuple
lazy import signal

import msgspec

from agent.protocol.lists.daemons import HOST_KINDS, service_label
from agent.spec.unit_names import find_protected_name, possible_names
from discovery.errors import Refused

type Kind = Literal["daemon", "unit", "container", "guest"]
type State = Literal["running", "failed", "stopped", "starting", "stopping", "restarting"]
STATES: tuple[State, ...] = ("failed", "restarting", "stopping", "starting", "running", "stopped")
"""Service states in the order in which lists are sorted: problems first."""
KINDS: tuple[Kind, ...] = ("daemon", "unit", "container", "guest")
type Outcome = tuple[str, State, str | None]
"""Result of a start, stop or restart command (such as `done` or `accepted`), the service's state, and a reason."""

DAEMON_STATES: Mapping[str, State] = {
    "running": "running",
    "starting": "starting",
    "stopping": "stopping",
    "stopped": "stopped",
    "backing_off": "restarting",
    "crash_looping": "failed",
}
"""Maps the state of a Quarterdeck daemon to the state shown in the service list."""
VERB_STATES: Mapping[str, State] = {"start": "starting", "stop": "stopping", "restart": "restarting"}
"""State of a service while an operator's command is in progress."""
USER_SEPARATOR = "+"
"""Separates a lingering user from a unit, as in `ann+sync.service`. No unit or container name can contain it."""
CRASH_SHOWN_MS = 60_000
"""Time for which a crash is still shown after systemd or the container engine has restarted the service."""
START_CHECK_S = 1.0
"""Time for which a service must stay up before its start counts as successful. Catches configuration errors."""
STOPPED_ON_HOST = "stopped on its host, not by Quarterdeck; `qd start` starts it"
"""Reason shown for an adopted unit or container that was stopped outside Quarterdeck."""
EXITED = "finished its work and exited"
"""Reason shown for a unit whose processes have exited without an error."""
CLUSTER_MANAGERS = ("pacemaker.", "pacemaker_remote.", "pacemaker-remote.", "drbd-reactor.")
CLUSTER_UNITS = (*CLUSTER_MANAGERS, "corosync.", "corosync-qdevice.", "pcsd.")


class HealthCheck(NamedTuple):
    """State of a running container's health check."""

    status: str
    """`starting`, `healthy` or `unhealthy`; `paused` for a paused container, even without a check."""
    failures: int = 0
    """Consecutive failed probes. The engine reports `healthy` until they reach the check's retries."""
    probed_at_ms: int | None = None
    """Unix time at which the last probe started."""
    verdict_ms: int = 0
    """Longest time that the engine may need to call the container healthy or unhealthy."""


class Service(msgspec.Struct, frozen=True, kw_only=True):
    """Daemon, systemd unit, container or guest. Unknown values are None."""

    name: str
    kind: Kind
    state: State
    reason: str | None = None
    log_line: str | None = None
    """Log line that explains the crash of a container."""
    since_ms: int | None = None
    """Time in the present state, in milliseconds."""
    pid: int | None = None
    cpu: float | None = None
    """Share of the host's processors, 0 to 1."""
    mem_bytes: int | None = None
    restarts: int | None = None
    enabled: bool | None = None
    """True if the service starts when the host boots."""
    by_hand: bool = False
    """True if the service is running, but nothing would start it after a reboot."""
    health: str | None = None
    wanted_as: str | None = None
    """Name of the daemon in the spec that manages this unit or container, if any."""
    aliases: tuple[str, ...] = ()
    """Other names of a unit that are installed."""
    bad: bool = False
    """True if the service failed, crashed recently or fails its health check. A requested stop doesn't count."""
    one_off: bool = False
    """True for a container without a restart policy whose exit should not alert."""
    failing: bool = False
    """True if the service should alert: it is down, unhealthy or in a crash loop. Set by `FailingServices`."""
    ago_ms: int | None = None
    """Age of this row if it is stale because systemd or the container engine doesn't respond; otherwise None."""
    ports: tuple[int, ...] = ()
    """Host ports that a container publishes. Rows sent to clients also get the monitored ports that a service owns."""
    may_exit: bool = False
    """True for a container that runs a single command, or that is replaced under a new name."""
    health_check: HealthCheck | None = None
    dependents: tuple[str, ...] = ()
    """Running containers that use the network or PID namespace of this container."""
    project: str | None = None
    """Name of a container's Compose project."""
    image: str | None = None
    engine: str | None = None
    compose_service: str | None = None
    published: dict[str, str] | None = None
    """Host address of each published container port, such as `{"80/tcp": "127.0.0.1:8080"}`."""
    start_order: int | None = None
    """Depth of a container in the dependency graph of its Compose project."""
    depends_on: tuple[str, ...] = ()
    """Containers of the same Compose project on which this container depends, directly or indirectly."""
    needed_by: tuple[str, ...] = ()
    """Containers that depend on this container. Set only if this container has a problem."""
    indirect_ports: tuple[int, ...] = ()
    """Host ports published by the containers that depend on this container."""
    unhealthy_ms: int | None = None
    """Time since the first of the failed probes that made a container unhealthy."""
    recovering: bool = False
    """True if the service still counts as crash-looping, but has now run for longer than between its crashes."""
    note: str | None = None
    """Remark for `qd status` and reports, such as a failed reload. A note alone raises no alert."""
    last_run: str | None = None
    """Result of the latest run, `failed` or `succeeded`, of a timer-driven service that has failed recently."""
    is_looping: bool = False
    """True if the service keeps exiting right after its start, although with status 0."""
    is_unreliable: bool = False
    """True if the service alerts although it may be running: it crashes repeatedly, or is a timer job that hangs."""
    guest_id: str | None = None
    """Identifier of a guest. Unlike the name, it is unique on the host."""
    guest_type: str | None = None
    start_delay_ms: int = 0
    """Pause that the hypervisor makes at boot after starting this guest."""
    guest_unit: str = ""
    """systemd unit that may run this guest alone."""
    cgroup: str = ""
    """Control group of a guest, as `guest_cgroup` returns it."""
    shares_name: bool = False
    """True for a guest that has the same name as another guest or a container of its host."""
    reload_failed: bool = False
    """True for a running unit whose last reload failed. It probably can't start with the configuration on disk."""
    restorable: bool = False
    """True for a `by_hand` service that still exists after a reboot, and that no cluster manager owns."""
    timer_status: str = ""
    """The last and next run of a timer-driven service, such as `failed 3h ago, due in 21h`. `reason` may end with it."""
    has_exited: bool = False
    """True for a unit that is active without processes. A missing pid doesn't show this: Postfix has no main process."""

    @property
    def id(self) -> str:
        """The identifier that is unique among the host's services of this kind."""
        return self.guest_id or self.name

    @property
    def label(self) -> str:
        """The name that is shown in lists of failures and processes."""
        return service_label(self.name, self.guest_id, shares_name=self.shares_name)


INTERNAL_FIELDS = (
    "bad",
    "one_off",
    "may_exit",
    "health_check",
    "is_looping",
    "is_unreliable",
    "start_delay_ms",
    "guest_unit",
    "cgroup",
    "timer_status",
    "has_exited",
)
"""Fields of `Service` that are not sent to other nodes or clients."""
CRASH_PREFIX = "restarted after a crash: "
UNKNOWN_CRASH_REASON = "its exit status could not be read"
"""Reason shown for a restart whose cause is unreadable. Counts as a crash, unless the last readable exit was clean."""


def with_crash(row: Service, reason: str | None) -> Service:
    """Marks a running or starting service as degraded by a recent crash, whose cause is `reason`.

    Returns the row unchanged if `reason` is None, or if the service already has a problem.
    """
    if reason is None or row.bad or row.state not in ("running", "starting"):
        return row
    return msgspec.structs.replace(row, reason=CRASH_PREFIX + reason, health="degraded", bad=True)


def is_only_noted(row: Service) -> bool:
    """Returns True if a service has an informational note, such as a failed reload, but hasn't failed."""
    return bool(row.note) and not row.bad


def mark_stale(row: Service, ago_ms: int | None) -> Service:
    """Returns the row marked as stale by `ago_ms` milliseconds, or unchanged if that is None."""
    return row if ago_ms is None else msgspec.structs.replace(row, ago_ms=ago_ms)


def short_list(rows: Iterable[Service]) -> list[Service]:
    """Returns the services shown without `--all`: daemons, failed or restarting services, and those managed by the spec."""
    return [
        row
        for row in rows
        if row.kind == "daemon"
        or row.bad
        or row.note
        or row.wanted_as is not None
        or row.state in ("failed", "restarting")
    ]


def sort_services(rows: Iterable[Service]) -> list[Service]:
    """Sorts services by state with problems first, then by kind and name."""
    return sorted(rows, key=lambda row: (STATES.index(row.state), KINDS.index(row.kind), row.name))


def without_cluster_resources(rows: list[Service]) -> list[Service]:
    """Marks services as not to be restarted after a reboot (`restorable`) if the host runs a cluster manager.

    The cluster starts units, containers and guests without marking them, so any of them may belong to it. Only the cluster
    software's own units are exempt.
    """
    if not any(row.name.startswith(CLUSTER_MANAGERS) and row.state == "running" for row in rows):
        return rows
    return [
        row if row.name.startswith(CLUSTER_UNITS) else msgspec.structs.replace(row, restorable=False)
        for row in rows
    ]


class FoundService(NamedTuple):
    """Service on this host that a name on the command line refers to."""

    kind: Kind
    name: str
    """For a guest, its id."""
    guest_name: str = ""

    @property
    def title(self) -> str:
        """The name to show to people."""
        return self.guest_name or self.name

    @property
    def key(self) -> str:
        """The name that is unique on a host: `KIND:NAME`."""
        return f"{self.kind}:{self.name}"


def find_service(text: str, units: Collection[str], containers: Collection[str], node: str) -> FoundService:
    """Resolves `NAME` or `KIND:NAME` to a unit or container. The caller has already ruled out daemons.

    Raises Refused `unknown` if nothing matches, or `ambiguous` if both a unit and a container match.
    """
    kind, colon, name = text.partition(":")
    if not colon or kind not in KINDS:
        kind = ""
        name = text

    candidates = possible_names(name) if kind in ("", "unit") else []
    matches = [FoundService("unit", unit) for unit in candidates if unit in units][:1]
    if kind in ("", "container") and name in containers:
        matches.append(FoundService("container", name))

    if len(matches) == 1:
        return matches[0]
    if matches:
        raise Refused(
            "ambiguous",
            f"{node}/{name}: both a unit and a container; use {node}/unit:{name} or {node}/container:{name}",
        )
    expected = kind if kind in HOST_KINDS else "daemon, unit or container"
    raise Refused(
        "unknown", f"{node}/{name}: no such {expected}; `qd services {node} --all` shows what is there"
    )


def lookup_error(name: str, notes: Iterable[str]) -> Refused:
    """Returns the error for a service lookup that failed because systemd or an engine, named in `notes`, didn't respond."""
    return Refused("no_answer", f"{name} can't be looked up: {'; '.join(notes)}")


def check_not_protected(names: Collection[str], own: str | None, node: str) -> None:
    """Raises Refused `off_limits` for a unit that must not be started or stopped remotely.

    `names` are all names of the unit, and `own` is the agent's own unit.
    """
    if own is not None and own in names:
        raise Refused(
            "off_limits", f"{own} is the agent's own unit; `qd kill`, `qd update` and `qd drain` act on it"
        )
    name = find_protected_name(names)
    if name is not None:
        explanation = (
            f"{name} shuts down the host or opens a shell; it can't be started or stopped with Quarterdeck"
        )
        raise Refused("off_limits", f"{node}: {explanation}")


# --- systemd's terms

_STATE_BY_ACTIVE_STATE: Mapping[str, State] = {
    "active": "running",
    "reloading": "running",
    "refreshing": "running",
    "failed": "failed",
    "inactive": "stopped",
    "activating": "starting",
    "deactivating": "stopping",
    "maintenance": "stopping",
}
_FAILURE_TEXTS = {
    "timeout": "its start or stop took too long",
    "core-dump": "crashed, core dumped",
    "watchdog": "its watchdog got no message",
    "start-limit-hit": "failed too often in a row and is no longer restarted",
    "oom-kill": "killed: out of memory",
    "resources": "could not be started: a resource is missing",
    "protocol": "did not report that it is ready",
    "exec-condition": "a condition of its unit is not met",
}
START_FAILED = "a command of its start failed"
"""Reason shown when systemd has no exit status: for ExecStartPre=, and for the ExecStart= of a forking service."""
ABRUPT_KILL_REASONS = ("killed by SIGKILL", _FAILURE_TEXTS["oom-kill"], _FAILURE_TEXTS["watchdog"])
"""Failure reasons of a process that was killed abruptly, and so had no time to log a cause."""


_SYSTEMD_STATUSES = {
    200: "its WorkingDirectory= can't be opened",
    203: "its program can't be run",
    208: "its StandardInput= can't be opened",
    209: "its StandardOutput= can't be opened",
    216: "its Group= doesn't exist",
    217: "its User= doesn't exist",
    222: "its StandardError= can't be opened",
    224: "its session was refused by PAM",
    226: "a directory for its sandbox is missing",
    233: "its RuntimeDirectory= can't be created",
    238: "its StateDirectory= can't be created",
    239: "its CacheDirectory= can't be created",
    240: "its LogsDirectory= can't be created",
}
"""Explanations of the exit statuses that systemd uses when it can't launch a service's program; see systemd.exec(5)."""


def unit_state(active: str, sub: str) -> State:
    """Maps systemd's ActiveState and SubState of a unit to a `State`."""
    if active == "activating" and sub.startswith("auto-restart"):
        return "restarting"
    return _STATE_BY_ACTIVE_STATE.get(active, "stopped")


def unit_reason(result: str, status: int | None, code: int | None) -> str | None:
    """Returns the reason why a unit failed, or None if it didn't fail.

    The arguments are systemd's properties Result, ExecMainStatus and ExecMainCode.
    """
    if result in ("", "success"):
        return None
    if result == "exit-code":
        # The result may be that of a failed ExecStop=, after a signal has killed the main process.
        return _exit_text(status, code) if status else START_FAILED
    if result == "signal" and status:
        return f"killed by {signal_text(status)}"
    text = _FAILURE_TEXTS.get(result, result.replace("-", " "))
    if result == "start-limit-hit" and status:
        return f"{_exit_text(status, code)}; {text}"
    return text


def _exit_text(status: int, code: int | None) -> str:
    if code in (CLD_KILLED, CLD_DUMPED):
        return f"killed by {signal_text(status)}"
    explanation = _SYSTEMD_STATUSES.get(status)
    return f"exit status {status}" + (f" ({explanation})" if explanation else "")


def signal_text(number: int) -> str:
    try:
        return signal.Signals(number).name
    except ValueError:
        return f"signal {number}"


# --- service of a process

_UNIT = re.compile(r"/([^/]+\.service)(?=/|$)")
_CONTAINER = re.compile(r"(?:^|[/-])([0-9a-f]{64})(?=[./]|$)")
_GUEST = re.compile(
    r":/(qemu\.slice/\d+\.scope|lxc/[^/\n]+)|/(lxc\.payload[./][^/\n]+|machine-(?:qemu|lxc)\\x2d[^/\n]+\.scope)"
)


@functools.lru_cache(maxsize=1024)
def guest_cgroup(text: str) -> str | None:
    """Extracts the cgroup of a virtual machine or system container from the contents of /proc/PID/cgroup."""
    match = _GUEST.search(f":{text}")  # the kernel's log has only the path
    return None if match is None else match[1] or match[2]


@functools.lru_cache(maxsize=1024)
def parse_cgroup(text: str) -> tuple[str | None, str | None]:
    """Extracts the unit name and container id from the contents of /proc/PID/cgroup.

    The innermost unit is returned. A user unit is prefixed with its manager: `user@1000.service/dbus.service`.
    The units and containers inside a guest aren't the host's, and so aren't returned.
    """
    if guest_cgroup(text) is not None:
        return None, None
    unit = None
    container = None
    for line in text.splitlines():
        path = line.split(":", 2)[-1]
        # conmon, Podman's monitor, has the container's id in its cgroup but runs outside the container.
        if container is None and "conmon" not in path:
            match = _CONTAINER.search(path)
            if match:
                container = match[1]
        units = _UNIT.findall(path)
        if units:
            unit = units[-1].removeprefix("_")
            if units[0].startswith("user@") and len(units) > 1:
                unit = f"{units[0]}/{unit}"
    return unit, container
