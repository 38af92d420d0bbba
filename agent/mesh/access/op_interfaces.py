"""The interfaces through which `OpProcessor` identifies a signed operation's sender, applies it and logs it."""

from collections.abc import Callable
from typing import Any, NamedTuple, Protocol

from agent.protocol.ops.message import (
    Op,
)
from discovery.lifecycle import State


class Carrier(Protocol):
    """The authenticated client or node that delivered a signed operation. It needn't be the signer."""

    @property
    def kind(self) -> str: ...
    @property
    def fingerprint(self) -> str: ...


class ApplyResult(NamedTuple):
    """The outcome of an op: its result such as `done`, the name of the node's new state, and an optional reason."""

    result: str
    state: str
    reason: str | None = None
    after_response: Callable[[], None] | None = None
    """Called once the result is stored, and the caller has received the response or has disconnected."""


class Applier(Protocol):
    """Interface that validates and executes operators' signed operations (ops) on this node."""

    @property
    def state(self) -> State: ...

    def check(self, op: Op) -> None:
        """Raises Refused if the op can't be applied in the node's current state. Called again when the op is applied."""

    async def prepare(self, op: Op, content: bytes | None) -> None:
        """Runs the slower checks, which inspect the host and the op's attached `content`. Raises Refused if one fails."""

    async def apply(self, op: Op, by: str) -> ApplyResult | tuple[str, str, str | None]:
        """Applies the op on behalf of the operator named `by`. Raises Refused, such as `bad_state` or `unsupported`."""


class Ledger(Protocol):
    """Writes signed operations and their results to the replicated admin log. Implemented by `NodeChains`."""

    async def commit(
        self, op: Op, message: bytes, signature: str, by: str, content: bytes | None = None
    ) -> Any:
        """Appends an op to the replicated admin log. Raises Refused if the log rejects the op.

        The `recorded` attribute of the returned object is `replicated` if another node has a copy, or else `local`.
        """

    async def result(
        self, op_id: str, verb: str, result: str, reason: str | None, code: str | None, *, last: bool
    ) -> None:
        """Writes the result of an operation to the replicated admin log, in the background.

        Pass `last=True` if the process is about to exit, to wait briefly for the write.
        """
