"""The list of problems that agents detect in their own files, replicated logs, spec and access records.

On the affected host, `qd doctor` shows each with the label WRONG.
"""

from collections.abc import Iterator
from typing import Annotated

from agent.protocol.lists.list_spec import Doc, Listed, ListSpec, Mesh, Node, NodeId
from agent.protocol.lists.problem import BuiltinAlert, Problem, Rank, Watch, subject_on_node

DATA_LOSS = "data-loss"
"""Subject for a host that has lost its spec, contacts or secrets, and its name in `qd ack`."""
DATA_LOSS_ACK = "dataloss"
"""The id under which `qd ack data-loss` is stored among the acknowledged alerts."""
REVOKED_KEY = "revoked-key"
"""Subject for a host that has accepted commands of a key after its revocation, and its name in `qd ack`."""
SPLIT = "split"
"""Subject for a host whose revocation or removal another member refuses, as after mutual revocations."""
_HARMS = {
    DATA_LOSS: ("stored data", "lost"),
    REVOKED_KEY: ("revoked key", "used"),
    SPLIT: ("revocation", "refused"),
}
"""The label and status of each defect that has a built-in alert."""


def ack_id(subject: str, node_id: str | None) -> str:
    """Returns the id under which `qd ack` stores the acknowledgement of a defect.

    The subject DATA_LOSS has one id for the whole mesh, and REVOKED_KEY has one for each host.
    """
    return DATA_LOSS_ACK if subject == DATA_LOSS else f"revoked{node_id}"


class ListedDefect(Listed, frozen=True, kw_only=True):
    node: Node = None
    mesh: Mesh = None
    subject: Annotated[str, Doc("the affected check of `qd doctor`, such as `journal`", kind="word")]
    reason: Annotated[str, Doc("what is wrong")]
    node_id: NodeId = None


def defect_problems(row: ListedDefect) -> Iterator[Problem]:
    more = f"qd doctor --via {row.node}" if row.node else "qd doctor"
    label, status = _HARMS.get(row.subject, (row.subject, "faulty"))
    problem = Problem(
        row.subject,
        row.node,
        row.node_id,
        Rank.WARNING,
        status,
        row.reason,
        more=more,
        label=label,
        state=row.subject,
        # A new reason makes a new row, but no new alert. All hosts on one side of a split report the same thing.
        group=SPLIT if row.subject == SPLIT else f"{row.subject} {row.node_id}",
    )
    if row.subject in _HARMS:
        text = f"{subject_on_node(label, row.node)} was {status}: {row.reason}"
        problem = problem._replace(rank=Rank.FAILING, title=row.node or "", text=text)
    yield problem


DEFECTS = ListSpec(
    "defects",
    ListedDefect,
    "problems that agents find in their own files, chains and spec",
    identity=("mesh", "node_id", "subject", "reason"),
    other_meshes=None,
    for_alerts=True,
    watch=Watch(
        defect_problems,
        (
            # The delays give a host time to fetch what it lacks from the others.
            BuiltinAlert("data lost", f"defects subject:{DATA_LOSS}", "30s"),
            BuiltinAlert("revocation refused", f"defects subject:{SPLIT}", "30s"),
            BuiltinAlert("revoked key used", f"defects subject:{REVOKED_KEY}"),
        ),
        "parts",
        {
            DATA_LOSS: "stored data on {node} was restored, or its loss accepted, {after}",
            SPLIT: "no host refuses the revocation any more, {after}",
            REVOKED_KEY: "the use of a revoked key on {node} is no longer reported, {after}",
        },
        ends_unlisted=lambda state: True,
        every_s=30,
    ),
    command="",
)
