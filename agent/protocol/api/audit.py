"""Methods that read the audit log, and the sizes of stored chains."""

from typing import NotRequired, TypedDict

from agent.protocol.api.notes import NoteFields
from agent.protocol.unanswered import UnansweredFields
from discovery.rpc import Empty, Method


class AuditRecord(TypedDict):
    """One row of the audit log."""

    at_ms: int
    op_id: str | None
    op: str | None
    target: str | None
    operator: str | None
    result: str | None
    reason: str | None
    verified: bool | None
    node: str
    """The node that recorded the op."""
    fingerprint: str | None
    position: list[int | str] | None
    """Position on the admin chain."""
    subject: str | None
    code: str | None
    affects: NotRequired[str | None]
    """The hosts, service, process or alerts that the op acts on. None means `target`, or the whole mesh."""
    status: NotRequired[int | None]
    """Exit status of a command."""
    message: NotRequired[bytes | None]
    signature: NotRequired[str | None]
    mesh: NotRequired[str]
    """Set by a client that joins the logs of several meshes."""


class AuditRequest(TypedDict, total=False):
    offset: int
    bytes: bool
    """Include each signed message and its signature."""


class AuditPage(TypedDict):
    rows: list[AuditRecord]
    next: int | None
    """Offset of the next page, or None after the last."""


class AuditResponse(AuditPage, UnansweredFields):
    notes: list[NoteFields]


class AuditLog(UnansweredFields):
    """The complete audit log, which a client assembles from the pages that it has fetched."""

    rows: list[AuditRecord]
    notes: list[NoteFields]
    answered_by: str


AUDIT = Method("audit", AuditRequest, AuditResponse)
"""Returns one page of the mesh's audit log, oldest first."""


class OwnRefusalsRequest(TypedDict, total=False):
    bytes: bool


class OwnRefusalsResponse(TypedDict):
    rows: list[AuditRecord]


OWN_REFUSALS = Method("own_refusals", OwnRefusalsRequest, OwnRefusalsResponse)
"""Returns the newest ops that the called node refused, or accepted without the admin chain."""

type StoredChainRow = tuple[str, int | None, int, int]
"""Name, bytes, records and missing records of a chain that a node stores."""


class OwnChainsResponse(TypedDict):
    rows: list[StoredChainRow]


OWN_CHAINS = Method("own_chains", Empty, OwnChainsResponse)
"""Lists the chains that the called node stores."""
