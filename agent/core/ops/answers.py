"""Wire types of a node's answers to an op. Pure."""

from typing import NotRequired, TypedDict


class Challenge(TypedDict):
    """Facts about the target that are needed to sign an op. `wall_ms` is the target's clock, which dates the op."""

    nonce: str
    wall_ms: int
    mesh: NotRequired[str]
    name: NotRequired[str]
    route: NotRequired[str]
    level: NotRequired[int]
    max_role: NotRequired[str]
    ssh_port: NotRequired[int]
    key: NotRequired[str]
    """The target's public key in hex, for which a secret is encrypted. Up to 0.3.0 it is missing."""
    features: NotRequired[list[str]]
    """Tells 0.3.0, which knows no levels, that the target isn't older than itself."""
    updating: NotRequired[bool]
    """True if the target is about to restart for an update."""


class Outcome(TypedDict):
    """How an op ended. `code` is the stable code of a refusal."""

    result: str | None
    reason: str | None
    code: str | None


class OpAnswer(Outcome):
    """The target's answer. `recorded` is `replicated` if another node has the op too, else `local`."""

    op_id: str | None
    target: str
    op: str | None
    state: str | None
    recorded: str | None


class Waited(TypedDict):
    """The end of a wait for a state, after an op."""

    state: str
    reached: bool
    ms: NotRequired[int]
    reason: NotRequired[str]


class ExecItem(TypedDict, total=False):
    """One item of the stream that answers `run`, `copy` or `confirm`. An empty one is a sign of life."""

    begun: bool
    token: str
    """With `begun`: lets the client find the command again, and read on from the position `at`."""
    out: bytes
    err: bytes
    at: int
    done: int
    """Bytes of a file that have arrived."""
    result: str | None
    """Only in the last item, as the keys below."""
    reason: str | None
    code: str | None
    took_ms: int | float
    status: int | None
    confirmed: list[str]
    path: str
    created: bool | None
    open_to_all: bool | None
    link_to: str | None
    link_kept: bool | None
    """These five describe a copied file. With `--then` they come in an item of their own, before the output."""
