"""Dispatches each authorized op to the handler for its verb."""

from collections.abc import Awaitable, Callable, Mapping
from typing import NamedTuple

from agent.mesh.access.op_interfaces import ApplyResult
from agent.programs.engine import Engine
from agent.protocol.ops.message import VERBS, Op
from agent.system.runtime.shutdown import Shutdown
from discovery.errors import LocalError, Refused
from discovery.lifecycle import State


class Handler(NamedTuple):
    """The callbacks that validate and apply the ops of one verb. Each may raise Refused."""

    apply: Callable[[Op, str], Awaitable[ApplyResult | str | None]] | None = None
    """Applies the op, given the op and the operator's name.

    Returns an `ApplyResult`, or just an optional message if the result is `done`. Unset for ops that take effect when
    they are committed to a chain.
    """
    check: Callable[[Op], None] | None = None
    """Validates the op before it is committed."""
    prepare: Callable[[Op, bytes | None], Awaitable[None]] | None = None
    """Asynchronous validation before the commit, for checks that are slow or need the op's attached content."""


class OpHandlers:
    """Validates and applies authorized ops, using the entry in `handlers` for each op's verb.

    Every verb needs a handler, except verbs that are served by a dedicated RPC method. The constructor raises
    LocalError if a handler is missing or unexpected.
    """

    def __init__(self, life: Shutdown, engine: Engine, handlers: Mapping[str, Handler]) -> None:
        mismatched = handlers.keys() ^ {name for name, verb in VERBS.items() if not verb.own_method}
        if mismatched:
            raise LocalError(
                f"{', '.join(sorted(mismatched))}: each verb needs a handler, and each handler a verb"
            )
        self._shutdown = life
        self._engine = engine
        self._handlers = handlers

    @property
    def state(self) -> State:
        """The node's lifecycle state. During shutdown, it is LEAVING as soon as the last daemon has exited."""
        has_stopped = self._is_leaving and not self._engine.daemons.names()
        return State.LEAVING if has_stopped else self._engine.loop.life.state

    @property
    def _is_leaving(self) -> bool:
        return self._shutdown.stopping and not self._shutdown.replacing

    def check(self, op: Op) -> None:
        if self._is_leaving and op.verb != "kill":
            raise Refused("leaving", "the node is leaving")
        if op.verb not in self._handlers:
            raise Refused("unsupported", f"{op.verb}: this method doesn't accept it; use `qd {op.verb}`")
        check = self._handlers[op.verb].check
        if check:
            check(op)

    async def prepare(self, op: Op, content: bytes | None) -> None:
        prepare = self._handlers[op.verb].prepare
        if prepare:
            await prepare(op, content)

    async def apply(self, op: Op, by: str) -> ApplyResult:
        apply = self._handlers[op.verb].apply
        outcome = await apply(op, by) if apply else None
        if isinstance(outcome, ApplyResult):
            return outcome
        return ApplyResult("done", self.state.word, outcome)
