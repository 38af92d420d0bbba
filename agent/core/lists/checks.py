"""The list of the checks of a mesh."""

from __future__ import annotations

from typing import Annotated

import msgspec

from agent.core.lists.list_spec import Doc, Listed, ListSpec, Mesh

DOWN, PARTIAL, UNKNOWN, PENDING, UP = STATES = ("down", "partial", "unknown", "pending", "up")
"""States of a check, trouble first."""
KINDS = ("http", "tcp", "tls", "dns", "ping", "heartbeat")
CONNECT, TLS = "connect", "tls"
"""Values of `Fault.step`."""
LINE_DOWN = "line_down"
"""Key of a `LineDown` in this list's answer."""


class HostResult(msgspec.Struct, frozen=True, kw_only=True):
    """The last probe or run on one host."""

    node: str
    ok: bool
    took_ms: float | None = None
    age_ms: int | None = None
    detail: str | None = None
    node_id: str | None = None
    address: str | None = None


class CheckHost(msgspec.Struct, frozen=True):
    """A host that a check belongs to."""

    node: str
    node_id: str
    absent: bool = False
    """True if the host doesn't answer, or is only just back."""


class Fault(msgspec.Struct, frozen=True):
    """A failure before any request was sent, so that other checks may fail for the same cause."""

    step: str
    address: str
    """With its port."""
    on: str = ""
    """The hosts that may probe: a private address is another machine in each network."""
    checks: list[str] = []
    """The first names of the checks of this address."""
    count: int = 0
    """Number of all of them."""


class Period(msgspec.Struct, frozen=True):
    """The summary of half an hour, or of a day."""

    at_ms: int
    up_ms: int
    partial_ms: int
    down_ms: int
    took_ms: float | None


class StateChange(msgspec.Struct, frozen=True):
    at_ms: int
    state: str
    reason: str


class CheckHistory(msgspec.Struct, frozen=True):
    """The past of a check, oldest first."""

    half_hours: list[Period]
    days: list[Period]
    changes: list[StateChange]


class LineDown(msgspec.Struct, frozen=True):
    """Names the hosts that fail all their checks of public addresses, and the checks that they can't judge."""

    hosts: list[CheckHost]
    checks: list[str]
    detail: str = ""
    """The most frequent failure."""
    mesh: str = ""


class ListedCheck(Listed, frozen=True, kw_only=True):
    name: Annotated[str, Doc("its name in the spec")]
    mesh: Mesh = None
    kind: Annotated[str, Doc("its kind", words=KINDS)]
    target: Annotated[str, Doc("its URL, or the schedule of a heartbeat")]
    state: Annotated[str, Doc("its [verdict](checks.md#the-verdict)", words=STATES)]
    since_ms: Annotated[int | None, Doc("time in this state")] = None
    reason: Annotated[str | None, Doc("from where it fails, and how")] = None
    cert_expires_at_ms: Annotated[int | None, Doc("the earliest end in its chain of certificates")] = None
    uptime: Annotated[
        float | None,
        Doc(
            "the share of the last 30 days in which it was not down, of the time with a verdict", kind="share"
        ),
    ] = None
    results: Annotated[
        list[HostResult],
        Doc(
            "an array with the last result of each host: `node`, `ok`, `took_ms`, `age_ms`, `detail`, `node_id`, `address`"
        ),
    ] = msgspec.field(default_factory=list)
    took_ms: Annotated[float | None, Doc("the median time of its good results")] = None
    cert_left_ms: Annotated[int | None, Doc("time until its certificate ends; negative after that")] = None
    expiring: Annotated[
        bool, Doc("true if a certificate has less than 14 days left, and less than a sixth of its lifetime")
    ] = False
    recent: Annotated[
        str,
        Doc(
            "the worst state in each of the last 24 half hours, oldest first; `u`p, `p`artial, `d`own, or `-`"
        ),
    ] = ""
    hosts: Annotated[
        list[CheckHost], Doc("an array of the hosts that it belongs to: `node`, `node_id`, `absent`")
    ] = msgspec.field(default_factory=list)
    every_ms: Annotated[int | None, Doc("time between two probes of a host")] = None
    fault: Annotated[
        Fault | None,
        Doc(
            "if it is down at the `step` `connect` or `tls`: that, the `address`, its `on`, and the first `checks` of that "
            "address with their `count`"
        ),
    ] = None
    last_lines: Annotated[list[str] | None, Doc("the last output of a heartbeat's job", "operate")] = None
    history: Annotated[
        CheckHistory | None,
        Doc(
            "only in `qd check`: `half_hours` and `days`, each with `at_ms`, `up_ms`, `partial_ms`, `down_ms`, `took_ms`; "
            "and `changes`, each with `at_ms`, `state`, `reason`"
        ),
    ] = None


CHECKS = ListSpec(
    "checks",
    ListedCheck,
    "checks of web sites, ports, certificates and scheduled jobs",
    identity=("mesh", "name"),
    asks="nobody",
    for_alerts=True,
)
