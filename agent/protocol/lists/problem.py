"""Describes what is wrong with a row of a list, in the form that alerts, screens and commands share. Pure."""

# No `from __future__ import annotations`: it makes NamedTuple and TypedDict compile each field, which costs memory.

import json
from collections.abc import Callable, Iterable, Mapping
from enum import IntEnum
from typing import Any, NamedTuple

from agent.protocol.api.lists import ListExtras, Row
from agent.text.safe_text import shorten
from discovery.text import clean

HOST_MARKER_PREFIX = "on "
"""Prefix of the severity markers that name a host."""
DEAD = "dead"
"""Root cause: a node has died."""
CUT_OFF = "cut off"
"""Root cause: the node that sends alerts reaches less than half of its mesh."""
DAEMON = "daemon"
"""Root cause: a daemon or service is failing."""
PAUSED = "paused"
"""Root cause: a job is paused until the mesh has a quorum."""
MESH_LOST = "mesh"
"""Cause of the alert `mesh down`."""
REPORT = "report"
"""The `Problem.state` of a purely informational notification."""
KEY_CHARS = 256
TEXT_CHARS = 900
LINE_CHARS = 1024
CAUSES_MAX = 256
OUTPUT_LINES = 6
"""Number of lines of a program's output that a notification includes."""
OUTPUT_CHARS = 140
"""Maximum length of each line of program output in a notification."""


class Rank(IntEnum):
    HEALTHY = 0
    """Nothing is wrong. The row still gets a description, for user-defined alert rules."""
    NOTE = 1
    WARNING = 2
    """The lowest rank that `qd status` counts as a problem."""
    FAILING = 3
    """The rank at which the built-in alerts fire."""


class Problem(NamedTuple):
    """One problem of a monitored object, such as a service or a disk.

    The first group of fields, `subject` to `more`, is enough in most cases. The others fine-tune display and alerts.
    """

    subject: str
    """Name of the affected object."""
    node: str | None
    node_id: str | None
    rank: Rank = Rank.HEALTHY
    status: str = ""
    """Short status shown after the object's name, such as `full` or `crash looping`. Visible to all roles."""
    reason: str | None = None
    since_ms: float | None = None
    """Time in this state."""
    title: str = ""
    """Location of the problem, by default `SUBJECT on NODE`. Visible to all roles, so limited to names and states."""
    text: str = ""
    """The first line of a message, by default `TITLE is STATUS: REASON`."""
    more: str = ""
    """The `qd` command that shows details of the problem."""

    # --- on screens
    label: str = ""
    """The object's name in lists of problems, if different from `subject`."""
    plural: str = ""
    """The status text to use after a count of objects, if `status` would be ungrammatical there."""
    retry_ms: float | None = None
    """Time until the failed action is retried."""
    is_guest: bool = False
    """True for a virtual machine or system container, which few changes of its host can affect."""

    # --- in messages
    state: str = ""
    """The object's state that `text` describes. Stored in the alert's record."""
    details: tuple[str, ...] = ()
    """Additional lines of the notification, which may quote logs and name processes."""
    end: tuple[str, str] | None = None
    """Text for an alert that resolves into this state: the parts before and after a duration like `after 5 min`."""
    lapse: str = ""
    """Text of the resolved notification if the problem only expired or was cancelled, without a recovery."""
    not_to: str = ""
    """Name of a contact that must not be notified about the problem."""

    # --- routing
    is_failed_run: bool = False
    """True if a run of a heartbeat or timer job has failed. A maintenance window only delays its notification."""
    replaced_checks: tuple[str, ...] = ()
    """Names of the checks that raise no alert of their own, because this problem explains their failure."""
    check: str = ""
    """Name of the check that the problem is about, if any."""
    hosts: tuple[str, ...] = ()
    """Ids of the hosts that the problem belongs to, in addition to `node_id`."""

    # --- grouping and deduplication
    group: str = ""
    """Rows with the same group become one alert, such as all hosts' rows for one network share."""
    causes: tuple[str, ...] = ()
    """Opaque deduplication keys. A receiver is notified once per key, however many alerts have the key."""
    cause: str = ""
    """The kind of root cause: DEAD, CUT_OFF, DAEMON, PAUSED, MESH_LOST, or empty."""
    daemons: tuple[str, ...] = ()
    """For the cause DAEMON: the failing daemons, such as `api down`."""
    missing: tuple[str, ...] = ()
    """Ids of the nodes whose death would explain the problem."""
    answers_ms: float | None = None
    """How long a failing check has been getting error responses, which rule out a dead host or uplink."""
    last_healthy_ms: float | None = None
    """Time since the object was last seen healthy. A failure that began long before then isn't the cause."""
    serves: tuple[str, ...] = ()
    """Ports on which the failed service listened, as `NODE_ID:PORT`."""
    serving_ms: float | None = None
    """For a service that runs despite this problem, such as errors in its log: the time since its start."""
    needs: tuple[str, ...] = ()
    """Ports that the check probes. The alert of a failed service on such a port covers the check."""
    depends_on: tuple[str, ...] = ()
    """Deduplication keys of the services that this service needs. An alert about one of them covers this problem."""
    batch_key: str = ""
    """Batching key: alerts with the same value share a message if they fire or resolve within seconds."""
    batch_size: int = 1
    """Number of objects, healthy or not, that have the same `batch_key`."""
    lag_ms: int = 0
    """How much later than other rows this row may show the start or end of a shared failure."""

    # --- when alerts begin and end
    columns: tuple[str, ...] = ()
    """For a row's additional problem: a rule refers to this problem if its `when` uses one of these columns."""
    is_event: bool = False
    """True for a one-time event, such as a reboot, which sends no resolved notification."""
    is_current: bool = True
    """False if the row doesn't show the object's current state, and so must not resolve an alert."""
    prolongs: str = ""
    """Name of a rule for a milder state. Its firing alert doesn't resolve, because the object has only got worse."""
    is_stale: bool = False
    """True if the row is cached from a source that no longer responds.

    A stale row neither fires nor resolves alerts.
    """
    is_recovering: bool = False
    """True if the problem may have just been fixed. A pending alert keeps its timer, but doesn't fire yet."""
    is_ignored: bool = False
    """True if the object is unhealthy but excluded by a setting or rule, which doesn't count as a recovery."""
    is_blind_spot: bool = False
    """True if the problem is a monitoring gap.

    Screens show a gap even if all else is healthy; a dead host inhibits it.
    """
    is_urgent: bool = False
    """True if the problem fires at once, without waiting for the rule's `for`."""
    moves: bool = False
    """True if the same subject may turn up in another row, as a daemon on another node."""
    may_fire: bool = True
    is_paused: bool = False
    """True while the problem may not start a new alert. An alert that is already firing is unaffected."""
    wait_s: float | None = 0.0
    """Grace period before the problem counts, because the object may recover soon. None means the start timeout."""
    worse: tuple[str, ...] = ()
    """Severity markers. A firing alert notifies again when a new marker appears, or the rank reaches FAILING."""
    read_s: float = 0.0
    """Monotonic time at which the row was read. Set by the alert pipeline."""

    @property
    def since_s(self) -> float:
        return max(0.0, (self.since_ms or 0.0) / 1000)

    @property
    def steps(self) -> list[str]:
        """The severity labels of the problem: those in `worse`, plus `failing` if the rank is at least FAILING.

        A firing alert notifies again when a new label appears.
        """
        # A monitoring gap's rank rises with time alone, which is no reason to notify again.
        if self.rank >= Rank.FAILING and not self.is_blind_spot:
            return ["failing", *self.worse]
        return list(self.worse)

    def completed(self) -> Problem:
        """Returns the problem with defaults filled in, and with texts sanitised and truncated to fit an alert record."""
        subject = clean(self.subject)
        node = clean(self.node)
        reason = clean(self.reason)
        title = clean(self.title) or subject_on_node(subject, node)
        text = clean(self.text)
        if not text and self.status:
            text = with_reason(f"{title} is {clean(self.status)}", reason)
        return self._replace(
            subject=subject[:KEY_CHARS],
            node=node or None,
            node_id=clean(self.node_id) or None,
            status=clean(self.status),
            reason=reason,
            title=title[:KEY_CHARS],
            text=text[:TEXT_CHARS],
            more=clean(self.more) if len(self.more) <= KEY_CHARS else "",
            label=clean(self.label) or subject,
            state=clean(self.state),
            details=tuple(clean(line)[:LINE_CHARS] for line in self.details),
            end=(clean(self.end[0]), clean(self.end[1])) if self.end else None,
            lapse=clean(self.lapse),
            group=clean(self.group)[:KEY_CHARS],
        )


class BuiltinAlert(NamedTuple):
    name: str
    when: str
    for_: str | int = 0


class Watch(NamedTuple):
    """Declares how a list's rows become problems, and which built-in alerts the list has."""

    problems: Callable[[Any], Iterable[Problem]]
    """A pure function that yields a row's problems, starting with the problem that describes the row's state."""
    alerts: tuple[BuiltinAlert, ...] = ()
    """The list's built-in alerts, which together match all rows with the rank FAILING."""
    noun: str = ""
    """Plural noun for the list's rows, if the list's name isn't suitable."""
    ends: Mapping[str, str] = {}
    """Templates of resolved notifications by `Problem.state`, with `{subject}`, `{node}`, `{title}` and `{after}`."""
    row: type | None = None
    """The row type to evaluate, if fields are added to the list's rows before evaluation."""
    more_rows: Callable[[ListExtras], list[Row]] = lambda more: []
    """Builds additional rows for problems that a list's response reports outside its rows."""
    split_row: Callable[[Row], list[Row]] | None = None
    """Splits a row into the parts that alert separately."""
    ends_unlisted: Callable[[str], bool] = lambda state: False
    """Returns True for states in which a row disappears on recovery. In other states, a missing row means removal."""
    every_s: int = 5
    """Interval at which the console's overview polls the list."""
    is_shown: bool = True
    """False if only alerts use the list's problems, because the rows are historical or another list shows them."""


def worst(problems: Iterable[Problem]) -> Problem:
    return max(problems, key=lambda problem: problem.rank)


def subject_on_node(subject: str, node: str | None) -> str:
    return f"{subject} on {node}" if node and node != subject else subject


def with_reason(problem: str, reason: str | None) -> str:
    return f"{problem}: {reason}" if reason and reason not in problem else problem


def ignore_advice(setting: str, name: str, node: str | None) -> str:
    """Returns a hint on how to ignore a probably harmless problem. JSON string quoting is also valid TOML."""
    assignment = f"{setting} = [{json.dumps(name, ensure_ascii=False)}]"
    selector = f'on = "node={node}"'
    return f"To ignore it: {assignment} in a [[host]] with {selector} (`qd edit`)"


def last_lines(heading: str, lines: list[str]) -> tuple[str, ...]:
    """Returns the end of a program's output for `Problem.details`."""
    return (heading, *(shorten(clean(line), OUTPUT_CHARS) for line in lines[-OUTPUT_LINES:])) if lines else ()


def failing_daemon_text(name: str | None, is_unhealthy: bool = False) -> str:
    """Returns `NAME down` or `NAME unhealthy`, the form in which all lists identify a failing daemon."""
    return f"{clean(name)} {'unhealthy' if is_unhealthy else 'down'}"[:KEY_CHARS]


def failing_daemon_key(node_id: str | None, failure: str) -> str:
    """Returns the deduplication key for a failing daemon on a node. `failure` is a text such as `api down`."""
    return same_row_key(DAEMON, str(node_id), failure)


def host_down_key(node_id: str) -> str:
    """Returns the key that deduplicates the notifications about a host's outage.

    The alerts about the host's subsequent boot, and about jobs that wait for the host, use the same key.
    """
    return f"{DEAD} {node_id}"


def failing_host_marker(node_id: str) -> str:
    """Returns the `Problem.worse` label for a host on which a job fails. Each new label causes another notification."""
    return f"{HOST_MARKER_PREFIX}{node_id}"


def port_key(node_id: str | None, port: int) -> str:
    return f"{node_id}:{port}"


def same_row_key(view: str, row_id: str, condition: str = "") -> str:
    """Returns a key that deduplicates notifications if several alert rules match one row of the list `view`.

    With `condition`, such as `full`, only notifications about that condition of the row share the key.
    """
    return clean(f"{view} {row_id} {condition}")[:KEY_CHARS]
