"""Compares the services of a host with those before its turn in a job. Pure."""

from __future__ import annotations

from collections.abc import Collection, Iterable, Mapping
from typing import NamedTuple

from discovery.wording import some_names

NAMES_MAX = 4
WELL = (None, "healthy")
"""Health of a daemon that reports no trouble, or nothing."""


class SeenService(NamedTuple):
    """A unit, container or daemon at one moment."""

    kind: str
    name: str
    state: str = "running"
    """Its state in `qd services`, but `stopped` for a unit without a process."""
    enabled: bool = True
    since_ms: int | None = None
    health: str | None = None
    reason: str | None = None
    by_hand: bool = False
    own_ports: frozenset[int] = frozenset()
    """TCP ports on which its processes listen."""
    open_ports: frozenset[int] = frozenset()
    """TCP ports on which anything listens in its network namespaces. After a boot systemd may listen for it."""
    is_unsteady: bool = False
    """True in a crash loop, even while it runs, and shortly after a crash, which may be the first of a loop."""

    @property
    def key(self) -> str:
        return f"{self.kind}:{self.name}"

    @property
    def is_well(self) -> bool:
        return self.state == "running" and (self.kind != "daemon" or self.health in WELL)


class Lack(NamedTuple):
    """Something that is not yet as it should be."""

    name: str
    what: str
    """The words that follow the name, such as `not running`."""
    settling: bool = False
    """True if only time has to pass."""


def find_lacks(
    before: Iterable[str],
    ports: Mapping[str, Collection[int]],
    now: Iterable[SeenService],
    settle_ms: int,
    turn_ms: int | None,
) -> list[Lack]:
    """Returns what the services with the keys in `before` lack. `turn_ms`: time since the host's turn began; None after a
    reboot. With `settle_ms` 0 units and containers only have to run.

    A daemon that doesn't run here lacks nothing: it may have moved, so the caller counts the nodes that run it."""
    seen, found = {service.key: service for service in now}, []
    for key in before:
        kind, _, name = key.partition(":")
        service = seen.get(key) or SeenService(kind, name, "stopped")
        if kind == "daemon" and (not settle_ms or service.state == "stopped"):
            continue
        if not service.is_well:
            what = service.health if service.state == "running" else "not running"
            found.append(Lack(name, f"{what} ({service.reason})" if service.reason else f"{what}"))
        elif not settle_ms:
            continue
        elif closed := sorted(set(ports.get(key, ())) - service.open_ports):
            found.append(Lack(name, f"not listening on port {some_names(map(str, closed), NAMES_MAX)}"))
        elif not has_settled(service.since_ms, settle_ms, turn_ms):
            found.append(Lack(name, unsettled_text(settle_ms), settling=True))
    return found


def has_settled(since_ms: int | None, settle_ms: int, turn_ms: int | None) -> bool:
    """Returns True for a service that has run for `settle_ms`, or since before the turn."""
    return since_ms is None or since_ms >= settle_ms or (turn_ms is not None and since_ms > turn_ms)


def unsettled_text(settle_ms: int) -> str:
    return f"not yet up for {settle_ms / 1000:g} s in a row"


def lacks_text(lacks: Iterable[Lack]) -> str:
    """Returns one line, such as `a, b not running; c not listening on port 80`. Services that only have to settle are named
    if nothing else lacks."""
    every = list(lacks)
    names: dict[str, list[str]] = {}
    for lack in [lack for lack in every if not lack.settling] or every:
        names.setdefault(lack.what, []).append(lack.name)
    return "; ".join(f"{some_names(some, NAMES_MAX)} {what}" for what, some in names.items())
