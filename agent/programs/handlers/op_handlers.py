"""The table of what each verb does to this node."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Mapping
from typing import NamedTuple

from agent.core.ops.message import VERBS, Op
from agent.mesh.access.processor import ApplyResult
from agent.process.shutdown import Shutdown
from agent.programs.engine import Engine
from discovery.errors import LocalError, Refused
from discovery.lifecycle import State


class Handler(NamedTuple):
    """The steps of one verb. Each may raise Refused."""

    apply: Callable[[Op, str], Awaitable[ApplyResult | str | None]] | None = None
    """Takes the op and its operator, and returns when the effect is in force: with its result, or only a note if that is
    `done`. None for an op that is in force once a chain has it."""
    check: Callable[[Op], None] | None = None
    """Runs before anything of the op is committed."""
    look: Callable[[Op, bytes | None], Awaitable[None]] | None = None
    """The same, for a check that takes time, or needs the data that came beside the op."""


class OpHandlers:
    """Applies authorized ops. LocalError unless `handlers` has exactly the verbs that have no method of their own."""

    def __init__(self, life: Shutdown, engine: Engine, handlers: Mapping[str, Handler]) -> None:
        if odd := handlers.keys() ^ {name for name, verb in VERBS.items() if not verb.own_method}:
            raise LocalError(f"{', '.join(sorted(odd))}: each verb needs a handler, and each handler a verb")
        self._life = life
        self._engine = engine
        self._handlers = handlers

    @property
    def state(self) -> State:
        """The current state of the node: leaving as soon as no daemon runs any more."""
        gone = self._leaving and not self._engine.daemons.names()
        return State.LEAVING if gone else self._engine.loop.life.state

    @property
    def _leaving(self) -> bool:
        return self._life.stopping and not self._life.replacing

    def check(self, op: Op) -> None:
        if self._leaving and op.verb != "kill":
            raise Refused("leaving", "the node is leaving")
        if op.verb not in self._handlers:
            raise Refused("unsupported", f"{op.verb}: this method doesn't accept it; use `qd {op.verb}`")
        if check := self._handlers[op.verb].check:
            check(op)

    async def look(self, op: Op, content: bytes | None) -> None:
        if look := self._handlers[op.verb].look:
            await look(op, content)

    async def apply(self, op: Op, by: str) -> ApplyResult:
        apply = self._handlers[op.verb].apply
        applied = await apply(op, by) if apply else None
        return applied if isinstance(applied, ApplyResult) else ApplyResult("done", self.state.word, applied)
