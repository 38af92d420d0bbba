"""RPC methods that read specs."""

from typing import NotRequired, TypedDict

from discovery.rpc import Method


class SpecRequest(TypedDict, total=False):
    target: str | None
    """Id of the node to ask; by default the connected node."""
    mesh: str | None
    """The target's mesh. Agents ignore this key."""


class UnconfirmedChange(TypedDict):
    """A change that is rolled back unless an operator confirms it. `ListedUnconfirmed` describes the fields."""

    id: str
    op: str
    what: str
    by: str
    fingerprint: str
    age_ms: int
    left_ms: int | None
    ways_in: NotRequired[list[tuple[str, str, int]]]


class SpecReach(TypedDict):
    """The names of the live nodes that have received a spec (`reached`), and of those that haven't (`missed`).

    Only the node that committed the spec reports on nodes other than itself.
    """

    reached: list[str]
    missed: list[str]


class SpecResponse(TypedDict):
    """A mesh's active spec. The first five fields are None if no spec was applied."""

    op_id: str | None
    by: str | None
    at_ms: int | None
    sha256: str | None
    content: bytes | None
    withheld: bool
    """True if the caller may not read `content`."""
    unconfirmed: UnconfirmedChange | None
    nodes: SpecReach
    keeps: dict[str, list[str]]
    """Names of the daemons that stay on each node, by node id."""
    running: dict[str, list[str]]
    """Names of the daemons that run on each node and could run elsewhere, by node id."""
    stopped: dict[str, dict[str, str]]
    """Daemon → node id → the operator who stopped the daemon there."""
    wall_ms: int
    mesh: str
    name: str
    without_secrets: list[str]
    """Ids of the nodes that were admitted without the right `secrets`."""
    has_old_selectors: bool
    """True if `content` needs `pin_selectors` before it is parsed or edited."""


class SpecTextRequest(TypedDict):
    id: str
    """Id of the operation that applied the spec."""


class SpecContent(TypedDict):
    content: bytes


SPEC = Method("spec", SpecRequest, SpecResponse)
"""Returns a mesh's active spec."""
SPEC_TEXT = Method("spec_text", SpecTextRequest, SpecContent)
"""Returns a spec file exactly as it was applied."""
