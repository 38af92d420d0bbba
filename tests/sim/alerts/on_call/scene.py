"""The truth about a mesh: what is broken, and what its operators have configured. Uses no code of the agent."""

import functools
from dataclasses import dataclass, field
from datetime import datetime
from typing import Any
from zoneinfo import ZoneInfo

TICK_S = 300
"""Every step, hour and duration is on a grid of this size. Detection, a short `for` and a failover fit into one tick."""
TARGETS = (4, 5)
"""Ids of the hosts that have problems. Hosts 1 to 3 send."""
OUTSIDE = 0
"""Stands for the host of an external check."""
LEVELS = {
    "life": (0, 1),
    "unit": (0, 1, 2),  # running, logs errors, failed
    "disk": (50, 80, 91, 100),  # percent used
    "check": (0, 1, 2),  # up, partial, down
    "drive": (0, 1),
    "gap": (0, 1),
    "boot": (0, 1),
    "oom": (0, 1),
    "loss": (0, 1, 2),  # number of lost secrets
    "key": (0, 1),  # a revoked key was used
}
"""The states of each kind of subject, starting with the healthy one."""
EVENTS = ("boot", "oom")
PARTIAL = 1
FAILED = 2
NAMES = {"unit": "web.service", "disk": "/srv", "drive": "sda", "gap": "docker"}
IGNORE_KEYS = {
    "unit": "ignore_services",
    "disk": "ignore_disks",
    "drive": "ignore_hardware",
    "gap": "ignore_unwatched",
}
CHECK_NAMES = {OUTSIDE: "blog", 4: "shop-4", 5: "shop-5"}
Table = dict[str, Any]
Spec = dict[str, list[Table]]


@dataclass(eq=False)
class Subject:
    kind: str
    host: int
    level: int
    since_tick: int = -1000


@dataclass
class Machine:
    role: str
    end: str = ""
    """`silent` after a power cut, `left` after a shutdown."""
    may_stay_off: bool = False
    is_drained: bool = False
    muted_until_tick: int = 0
    is_forgotten: bool = False


@dataclass
class Silence:
    until_tick: int
    facts: dict[str, Any]
    """What a muted alert has: its `alert`, `rule`, `kind`, `host` or `role`."""
    from_tick: int = 0


@dataclass
class Scene:
    timezone: str
    start_ms: int
    kinds: tuple[str, ...]
    """The kinds of subject that break."""
    has_guest: bool = False
    """True if the subject `unit` of the first target is a guest, which has no port and no log."""
    tick: int = 0
    spec: Spec = field(default_factory=dict)
    contacts: dict[str, bool] = field(default_factory=dict)
    """True for the contacts that take built-in alerts."""
    failing_until: dict[str, int] = field(default_factory=dict)
    silences: dict[str, Silence] = field(default_factory=dict)
    configured_tick: int = -1
    """The last change of the spec, a contact or a tag."""
    failover_tick: int = -1000

    def __post_init__(self) -> None:
        self.machines = {4: Machine("db"), 5: Machine("web")}
        self.subjects = [Subject(kind, host, LEVELS[kind][0]) for kind in LEVELS for host in TARGETS]
        self.subjects.append(Subject("check", OUTSIDE, 0))
        self._by_key = {(each.kind, each.host): each for each in self.subjects}

    def is_affected(self, kind: str) -> bool:
        """Returns True if subjects of this kind can have a problem. A check fails with its host, and with its unit."""
        return kind in self.kinds or (kind == "check" and not {"life", "unit"}.isdisjoint(self.kinds))

    def subject(self, kind: str, host: int) -> Subject:
        return self._by_key[kind, host]

    def is_guest(self, subject: Subject) -> bool:
        return self.has_guest and (subject.kind, subject.host) == ("unit", TARGETS[0])

    def is_off(self, host: int) -> bool:
        return host != OUTSIDE and bool(self.machines[host].end)

    def is_dead(self, host: int) -> bool:
        return self.is_off(host) and not self.machines[host].may_stay_off

    def is_planned(self, host: int) -> bool:
        """Returns True while planned work mutes a host."""
        machine = self.machines.get(host)
        return machine is not None and machine.is_drained and self.tick < machine.muted_until_tick

    def selects(self, on: str, host: int) -> bool:
        if host == OUTSIDE or self.machines[host].is_forgotten:
            return False
        return on in ("", "node=*", f"node=n{host}", f"tag.role={self.machines[host].role}")

    def host_setting(self, spec: Spec, key: str, host: int) -> Any:
        entries = [each for each in spec.get("host", ()) if key in each and self.selects(each["on"], host)]
        return entries[-1][key] if entries else None

    def is_ignored(self, spec: Spec, subject: Subject) -> bool:
        return bool(self.host_setting(spec, IGNORE_KEYS.get(subject.kind, ""), subject.host))

    def is_full(self, spec: Spec, disk: Subject) -> bool:
        return disk.level >= (self.host_setting(spec, "disk_full", disk.host) or 90)

    def is_down(self, check: Subject) -> bool:
        """A host's check fails with the host, and with the unit that serves its port."""
        if check.host == OUTSIDE:
            return check.level == FAILED
        if self.machines[check.host].is_forgotten:
            return False
        unit = self.subject("unit", check.host)
        has_lost_server = unit.level == FAILED and not self.is_guest(unit)
        return check.level == FAILED or self.is_off(check.host) or has_lost_server

    def state_of(self, check: Subject) -> str:
        if self.is_down(check):
            return "down"
        is_forgotten = check.host != OUTSIDE and self.machines[check.host].is_forgotten
        return "partial" if check.level == PARTIAL and not is_forgotten else "up"

    def is_paused(self, check: Table) -> bool:
        return "pause" in check and self.is_in_window(check["pause"])

    def is_in_window(self, window: Table) -> bool:
        minute, hour = window["schedule"].split()[:2]
        start = f"{int(hour):02}:{int(minute):02}"
        return any(self.clock(self.tick - ago) == start for ago in range(ticks(window["for"])))

    def clock(self, tick: int) -> str:
        return _local_time(self.start_ms // 1000 + tick * TICK_S, self.timezone)


def check_entry(spec: Spec, host: int) -> Table | None:
    return next((each for each in spec.get("check", ()) if each["name"] == CHECK_NAMES[host]), None)


def ticks(seconds: int) -> int:
    return seconds // TICK_S


@functools.cache
def _local_time(unix_s: int, timezone: str) -> str:
    return datetime.fromtimestamp(unix_s, ZoneInfo(timezone)).strftime("%H:%M")
