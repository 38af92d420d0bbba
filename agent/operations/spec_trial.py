"""Rolls back a spec that was applied with `--confirm` and isn't confirmed in time. The waiting period is its trial.

Each node rolls back by its own clock, even without a network. The node that committed the spec then records the
rollback on the admin chain, for nodes that join later.
"""

import asyncio
import logging
from collections.abc import Callable, Mapping

import msgspec

from agent.chain.admin.admin_state import Spec
from agent.chain.journal.journal import Journal
from agent.protocol.api.specs import UnconfirmedChange
from agent.system.clocks.deadline import Clocks, Deadline
from agent.system.runtime.event_log import wall_ms

logger = logging.getLogger(__name__)

TRIAL = "spec trial"
CHECK_EVERY_S = 30.0


class Trial(msgspec.Struct, frozen=True):
    """The deadline of an unconfirmed spec, stored so that it survives a restart of the agent."""

    op_id: str
    deadline: Deadline
    hosts: dict[str, str]
    """Names of the hosts that were live when the spec was applied, by id. Confirmation needs a response from each."""


class SpecTrial:
    """Tracks the deadline by which a new spec must be confirmed with `qd confirm`, or else is rolled back.

    `hosts()` returns the names of the live hosts by id. `on_end` is called with the spec when the deadline passes.
    """

    def __init__(
        self, journal: Journal, hosts: Callable[[], Mapping[str, str]], on_end: Callable[[Spec], object]
    ) -> None:
        self._journal = journal
        self._hosts = hosts
        self._on_end = on_end
        self._timer: asyncio.TimerHandle | None = None
        self._spec: Spec | None = None
        """The unconfirmed spec, even after its deadline."""
        self._trial: Trial | None = journal.get(TRIAL, kind=Trial)

    def spec_in_force(self, spec: Spec | None) -> Spec | None:
        """Returns the spec to run: the admin chain's `spec`, or its predecessor if `spec` wasn't confirmed in time.

        Starts the countdown when it first sees an unconfirmed spec.
        """
        if spec is None or spec.confirm is None:
            self._spec = None
            self._store(None)
            self._stop_timer()
            return spec
        self._spec = spec
        if self._trial is None or self._trial.op_id != spec.op_id:
            logger.debug("spec %s: must be confirmed within %s ms", spec.op_id, spec.confirm.within_ms)
            deadline = Deadline.after(spec.confirm.within_ms, Clocks.read())
            self._store(Trial(spec.op_id, deadline, dict(self._hosts())))
        if not self.left_ms:
            return spec.before
        if self._timer is None:
            self._set_timer()
        return spec

    @property
    def left_ms(self) -> int:
        """The time left to confirm the new spec before it is rolled back; 0 if no spec awaits confirmation."""
        if self._trial is None or self._spec is None:
            return 0
        return self._trial.deadline.left_ms(Clocks.read())

    @property
    def running(self) -> Spec | None:
        """The spec that is awaiting confirmation; None if there is none, or if its deadline has passed."""
        return self._spec if self.left_ms else None

    @property
    def hosts(self) -> Mapping[str, str]:
        """The names, by node id, of the hosts that must respond before the new spec can be confirmed."""
        return {} if self._trial is None else {**self._hosts(), **self._trial.hosts}

    def rows(self) -> list[UnconfirmedChange]:
        """Returns a list with one row that describes the spec awaiting confirmation, or an empty list.

        The row has the same format as those of `UnconfirmedChanges.rows`.
        """
        spec = self.running
        if spec is None or spec.confirm is None:
            return []
        return [
            {
                "id": spec.confirm.id,
                "op": "apply",
                "what": f"spec {spec.op_id}",
                "by": spec.by,
                "fingerprint": spec.fingerprint,
                "age_ms": max(0, wall_ms() - spec.at_ms),
                "left_ms": self.left_ms,
            }
        ]

    def close(self) -> None:
        self._stop_timer()

    def _stop_timer(self) -> None:
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None

    def _store(self, trial: Trial | None) -> None:
        if trial == self._trial:
            return
        self._trial = trial
        self._journal.set_urgently({TRIAL: None if trial is None else msgspec.to_builtins(trial)})

    def _set_timer(self) -> None:
        delay_s = min(CHECK_EVERY_S, self.left_ms / 1000)
        self._timer = asyncio.get_running_loop().call_later(delay_s, self._check)

    def _check(self) -> None:
        self._timer = None
        if self.left_ms:
            assert self._trial is not None
            deadline = self._trial.deadline.renewed(Clocks.read())
            self._store(msgspec.structs.replace(self._trial, deadline=deadline))
            self._set_timer()
        elif self._spec is not None:
            self._on_end(self._spec)
