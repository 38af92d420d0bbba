"""The check updates that hosts send to each other, and the per-peer queue for them. No I/O."""

from collections.abc import Iterable
from dataclasses import dataclass, field
from math import inf
from typing import Literal

import msgspec

from agent.checks.history import History
from agent.checks.reports import CommandResult, HostView, NodeId, Probed, Runs, UnixMs
from discovery.backoff import Backoff

type Item = tuple[Literal["view", "result", "command", "runs", "history"], str, str]
"""Key of a queued value: its kind, the check name, and for runs the host id. The value is read when it is sent."""
VIEW: Item = ("view", "", "")
WEIGHTS = {"view": 400, "result": 1, "command": 2, "runs": 20, "history": 30}
"""Relative worst-case size of each kind of item in an update."""
WEIGHT_MAX = 500
"""Maximum total of the items' relative sizes in one update, so that the update always fits into a network frame."""
RETRY_BACKOFF_S = Backoff(0.5, 5.0)


class Update(msgspec.Struct, omit_defaults=True):
    """One message with check data, from a host to an aggregator or to another probing host."""

    serial: tuple[UnixMs, UnixMs]
    """The sender's start time and a sequence number, used to drop duplicate and reordered updates."""
    view: HostView | None = None
    results: dict[str, tuple[Probed, UnixMs]] = {}
    """The sender's results by check, each with its age in milliseconds."""
    runs: list[tuple[str, NodeId, Runs]] = []
    """Job runs, as tuples of heartbeat name, host id and runs."""
    reported: list[str] = []
    """Names of the heartbeats in `runs` whose job has completed on the sender since its agent started. Other runs may
    come from outdated files."""
    histories: dict[str, History] = {}
    commands: dict[str, tuple[CommandResult, UnixMs]] = {}
    """The sender's results of command checks, each with its age in milliseconds."""


@dataclass
class Outbox:
    """The queue of check data to send to one peer. At most one request is in flight at a time."""

    incarnation: int
    is_aggregator: bool
    _waiting: set[Item] = field(default_factory=set)
    _sending: list[Item] = field(default_factory=list)
    _due_s: float = inf
    _backoff_s: float = 0.0

    @property
    def due_s(self) -> float:
        return inf if self._sending or not self._waiting else self._due_s

    def add(self, items: Iterable[Item], due_s: float) -> None:
        self._waiting.update(items)
        self._due_s = min(self._due_s, due_s)

    def take(self) -> list[Item]:
        """Dequeues as many items as fit into the next message. Uptime histories have the lowest priority.

        The caller must call `sent` once the message has been delivered or has failed.
        """
        weight = 0
        for item in sorted(self._waiting, key=lambda item: (item != VIEW, WEIGHTS[item[0]], item)):
            weight += WEIGHTS[item[0]]
            if weight > WEIGHT_MAX:
                break
            self._sending.append(item)
        self._waiting.difference_update(self._sending)
        if not self._waiting:
            self._due_s = inf
        return self._sending

    def sent(self, has_arrived: bool, now_s: float) -> None:
        """Completes the request in flight. After a failure its items are queued again, with exponential backoff."""
        items = self._sending
        self._sending = []
        if has_arrived:
            self._backoff_s = 0.0
            return
        self._backoff_s = RETRY_BACKOFF_S.next_delay(self._backoff_s)
        self._waiting.update(items)
        self._due_s = now_s + self._backoff_s
