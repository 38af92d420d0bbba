"""Checks whether a node has recovered from a rolling op, so that a faulty update stops at the first node. Pure.

A node has recovered if its state is as good as before, and if it reports that all its daemons are running again.
"""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field

from agent.protocol.api.node_page import NodePage
from agent.protocol.lists.daemons import DAEMONS, ListedDaemon
from agent.protocol.lists.nodes import ListedNode
from agent.protocol.ops.message import VERBS
from agent.text.formatting import mappings
from agent.views.events.node_causes import causes_of
from discovery.lifecycle import Cause, CauseCode
from discovery.text import clean
from discovery.wording import some_names

NOT_TRIED = "not_tried"
MOVED_MS = 5_000
"""Milliseconds after a restart in which a missing daemon counts as not yet started. Later it counts as moved
elsewhere."""
NAMES_MAX = 4


@dataclass(frozen=True)
class NodeHealthBefore:
    """A node's health before a rolling op, as the baseline for its recovery."""

    name: str
    state: str = ""
    incarnation: int | None = None
    problems: frozenset[Cause] = frozenset()
    daemon_pids: Mapping[str, int | None] = field(default_factory=dict)
    """Running daemons, each with its process id."""


def health_before(name: str, page: NodePage) -> NodeHealthBefore:
    """Returns a node's health before an operation is sent, taken from its details `page`."""
    pids = {name: daemon.pid for name, daemon in _daemons(page).items() if daemon.state == "running"}
    node = _node(page)
    return NodeHealthBefore(name, node.state or "", node.incarnation, _problems(node), pids)


def health_problem(verb: str, before: NodeHealthBefore, page: NodePage, sent_ms: float) -> str | None:
    """Returns why a node hasn't recovered from the operation `verb` yet, or None if it has recovered.

    Compares `page`, the node's current details, with its health `before` the operation. `sent_ms` is the time since the
    node accepted the operation.
    """
    node = _node(page)
    state = node.state or "unreachable"
    # An update restarts the agent, which changes its incarnation number.
    if verb == "update" and before.incarnation is not None and node.incarnation in (None, before.incarnation):
        return "is not back yet" if state in ("updating", "joining") else f"is {state}, and has not restarted"
    # Data that another node supplied doesn't prove that this node works.
    if before.name not in (clean(page.get("told_by")), clean(page.get("answered_by"))):
        return f"is {state}, and does not respond"
    if state == "degraded":
        # Only problems that are new since the operation count.
        if _problems(node) - before.problems:
            return f"is degraded: {node.reason or ''}"
    elif state != "alive" and not (state == before.state == "draining"):
        return f"is {state}"
    return _daemon_problem(verb, before, page, sent_ms, node.since_ms or 0.0)


def _daemon_problem(
    verb: str, before: NodeHealthBefore, page: NodePage, sent_ms: float, since_ms: float
) -> str | None:
    """Describes the daemons that ran before the operation and aren't running again yet; None if there are none.

    `sent_ms` is the time since the node accepted the operation, and `since_ms` is how long the node has been in its
    current state.
    """
    daemons_now = _daemons(page)
    missing = []
    for name, pid in before.daemon_pids.items():
        daemon = daemons_now.get(name)
        if daemon is None or daemon.intent == "none":
            # Right after an update, a missing daemon may still start. Otherwise it counts as moved to another node.
            if since_ms < MOVED_MS and verb == "update":
                missing.append(f"{name} (not started yet)")
            continue
        state = clean(daemon.state).replace("_", " ")
        if state != "running":
            reason = clean(daemon.held_back) or clean(daemon.reason)
            missing.append(f"{name} ({state}{': ' if reason else ''}{reason})")
        elif verb == "restart_daemons" and daemon.pid == pid and (daemon.age_ms or 0) >= sent_ms:
            # This is still the process from before the operation.
            missing.append(f"{name} (not restarted yet)")
    return f"is not running {some_names(missing, NAMES_MAX)}" if missing else None


def rolling_text(verb: str, names: Sequence[str], answering: str = "") -> str:
    """Describes the order of a rolling op and when it stops, for the confirmation prompt; empty for other ops.

    `answering` is the name of the node that the client is connected to.
    """
    if not VERBS[verb].rolling or len(names) < 2:
        return ""
    last = f", {answering} last, because it relays the commands" if answering in names else ""
    rule = "the next host starts when the previous one is alive and its daemons run"
    return f"One host at a time{last}: {rule}. Stops at the first problem."


def not_tried_text(name: str) -> str:
    """Returns the message for nodes that a rolling operation skips because the earlier node `name` failed."""
    return f"not tried, because {name} failed"


def _daemons(page: NodePage) -> dict[str, ListedDaemon]:
    daemons = DAEMONS.decode(mappings(page.get("daemons")))
    return {daemon.name: daemon for daemon in daemons}


def _node(page: NodePage) -> ListedNode:
    row = page.get("node")
    return ListedNode.decode(row if isinstance(row, dict) else {})


def _problems(node: ListedNode) -> frozenset[Cause]:
    """Returns the reasons why a node is degraded, ignoring clock errors. Empty if it isn't degraded."""
    if node.state != "degraded":
        return frozenset()
    return frozenset(cause for cause in causes_of(node) if cause.code != CauseCode.CLOCK)
