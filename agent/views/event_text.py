"""Puts events into words that stand beside the name of their node, such as `left: shut down, by ops`.

For kinds without words here, the kind itself is used: a newer agent may send more kinds.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Literal, Protocol

from agent.core.ops.message import VERBS
from agent.core.safe_text import clean
from discovery.lifecycle import THERE_BEFORE

EventKey = Literal[
    "addr", "by", "count", "daemon", "from", "id", "key", "op", "op_id", "ours", "reason", "result", "source", "subject",
    "target", "theirs", "to",
]  # fmt: skip
"""Keys of `Event` that are read as text."""


class EventFields(Protocol):
    """Lists the fields of an event that its text needs."""

    kind: str
    node: str
    mesh: str

    def text(self, key: EventKey, /) -> str: ...

    @property
    def to_state(self) -> str: ...


ENDING_TEXTS = {
    "control_op": "shut down",
    "signal": "stopped on its host",
    "console_exit": "its console was closed",
    "update": "for its update",
    "error": "after an error",
}
"""Text for the reason why a node ended."""
PLAIN_REASONS = frozenset(
    {"synced with a first peer", "started", "drain", "drained", "update", "updated", "resumed"}
)
"""Reasons that add nothing to the state."""
LOGIN_REFUSAL_TEXTS = {
    "flood": "too many connections were waiting to log in",
    "links_full": "too many connections are open",
    "login": "its key is not accepted",
    "login_timeout": "it took too long",
    "no_link": "the client sent no request",
    "not_ssh": "not an ssh client",
    "rate": "too many attempts",
    "too_many_keys": "too many keys were tried",
}
"""Text for the code of the rule that refused a connection."""
KIND_TEXTS = {
    "address.arrived": "has its address now",
    "address.awaited": "is waiting for its address",
    "admission.invited": "created an invitation",
    "admission.joined": "let a host join with an invitation",
    "admission.refused": "refused a host that wanted to join",
    "artifact.bad_chunk": "received a damaged part of a file",
    "artifact.damaged": "found a damaged file",
    "artifact.put": "stored a file",
    "backbone.changed": "changed its connection to other meshes",
    "build.stale": "",
    "chains.damaged": "found a damaged record",
    "control.refused": "refused a command",
    "daemons.adopted": "took over daemons that were still running",
    "events.lost": "missed some events",
    "host.fault": "",
    "host.fault_cleared": "cleared",
    "host.problem": "reports a kernel error",
    "job.begin": "started its part of a job",
    "job.check": "is waiting for its services during a job",
    "job.done": "finished its part of a job",
    "job.drain": "is draining for a job",
    "job.failed": "failed in a job",
    "job.reboot": "is rebooting for a job",
    "job.run": "is running a job's command",
    "job.waits": "can't start a patch window yet",
    "journal.damaged": "found damaged records in its journal",
    "journal.refused": "can't write its journal",
    "keys.problem": "has a problem with its keys",
    "keys.rotated": "uses a new mesh key",
    "metrics.ready": "serves metrics",
    "mdns.problem": "can't search the local network for nodes",
    "node.close_failed": "did not shut down completely",
    "node.defect": "had an internal error",
    "node.moved": "",
    "node.rekeyed": "has a new node key",
    "node.renamed": "was renamed",
    "node.taken_up": "restored its cordon, drain or maintenance after the restart",
    "node.twins": "is running twice",
    "operators.disabled": "",
    "roster.differs": "",
    "spec.kept": "keeps its previous spec",
    "spec.superseded": "a spec applied during a network split was replaced",
    "spec.unreadable": "can't read the spec",
    "udp.back": "UDP works again",
    "udp.lost": "UDP doesn't work",
    "unconfirmed.failed": "can't undo a change",
    "unconfirmed.kept": "keeps a change",
    "unconfirmed.undone": "undid a change",
    "wire.incompatible": "",
}
"""Text for a kind of event; empty if its reason is a sentence of its own."""


def event_sentence(event: EventFields) -> str:
    """Returns the event in words."""
    if event.kind in ("node.changed", "node.state_changed", "node.joined") and event.to_state:
        return _state(event)
    group, _, rest = event.kind.partition(".")
    if (made := _MADE.get(event.kind) or _MADE.get(group)) is not None:
        return made(event)
    text = KIND_TEXTS.get(event.kind, rest.replace("_", " ") or group)
    return with_reason(text, event.text("reason"), event.text("by"))


def with_reason(head: str, reason: str, by: str = "") -> str:
    """Returns `text: reason, by somebody`, without the parts that are empty."""
    joined = ": ".join(part for part in (head, reason) if part)
    return f"{joined}, by {by}" if by and joined else joined or by


def remaining_problem(event: EventFields) -> str:
    """Returns what was still wrong when a peer saw a host become alive. The host's own event lacks that."""
    is_seen_by_peer = event.kind == "node.changed" and event.to_state == "alive"
    reason = event.text("reason")
    return reason if is_seen_by_peer and reason not in (*PLAIN_REASONS, THERE_BEFORE) else ""


def _state(event: EventFields) -> str:
    to, before, source = event.to_state, event.text("from"), event.text("source")
    if to == "dead":
        who = event.text("by").replace(f"{event.mesh}.", "") if event.mesh else event.text("by")
        if source == "exited":
            return f"dead: its process has exited{f', reported by {who}' if who else ''}"
        if source == "left":
            return "dead: stopped or shut down, and not back in time"
        return f"dead: it doesn't respond{f' to {who}' if who else ''}" if source == "silent" else "dead"
    new_state = to
    if event.kind == "node.joined":
        new_state = "joined" if to in ("joining", "alive") else f"joined, {to}"
    elif to == "alive" and before not in ("", "joining"):
        new_state = "alive again"
    reason = event.text("reason")
    if reason == THERE_BEFORE:
        return f"{to}, as before"
    if remaining_problem(event):
        return f"{new_state}, but {reason}"
    return with_reason(
        new_state, "" if reason in PLAIN_REASONS or reason in (to, before) else reason, event.text("by")
    )


def _left(event: EventFields) -> str:
    if event.text("source") != "left":
        return "removed from the list: it is dead"
    return with_reason("left", ENDING_TEXTS.get(event.text("reason"), event.text("reason")), event.text("by"))


def _stops(event: EventFields) -> str:
    return with_reason(
        "stops", ENDING_TEXTS.get(event.text("reason"), event.text("reason")), event.text("by")
    )


def _daemon(event: EventFields) -> str:
    words = {"exited_cleanly": "exited", "released": "is no longer managed"}
    word = event.kind.partition(".")[2]
    return with_reason(
        f"{event.text('daemon')} {words.get(word, word.replace('_', ' '))}", event.text("reason")
    )


def _op(event: EventFields, effective: bool, node: str) -> str:
    """Returns `cordoned web-1`, or `cordon web-1` for an op without effect."""
    op = event.text("op")
    if (verb := VERBS.get(op)) is None:
        return f"sent {op.replace('_', ' ')} to {node or 'the node'}" if effective else op.replace("_", " ")
    return f"{verb.past if effective else verb.present} {verb.what}".format(node=node or "the node")


def _received(event: EventFields) -> str:
    """Returns `ops cordoned web-1`, or `ops tried to cordon web-1: refused, REASON`."""
    by, result, reason = event.text("by") or "an unknown operator", event.text("result"), event.text("reason")
    if not event.text("op"):
        return with_reason(f"{by} sent a command", reason)
    if result in ("", "done", "accepted"):
        return with_reason(f"{by} {_op(event, True, event.node)}", reason)
    return f"{by} tried to {_op(event, False, event.node)}: {result}" + (f", {reason}" if reason else "")


def _sent(event: EventFields) -> str:
    """Returns `sent to web-1: cordon, done`. The node only forwards the op, and doesn't know who signed it."""
    phrases = (event.text("op").replace("_", " "), event.text("result"), event.text("reason"))
    return with_reason(f"sent to {event.text('target')}", ", ".join(filter(None, phrases)), event.text("by"))


def _refused(event: EventFields) -> str:
    reason = event.text("reason")
    count = event.text("count")
    what = "a login" if count in ("", "1") else f"{count} more logins"
    return with_reason(f"refused {what}{_whose(event)}", LOGIN_REFUSAL_TEXTS.get(reason, reason))


def _whose(event: EventFields) -> str:
    key, addr = event.text("key"), event.text("addr")
    return (f" with key {key}" if key else "") + (f" from {addr}" if addr else "")


def _speaker(event: EventFields) -> str:
    to = event.text("to")
    if to and to == event.node:
        return f"publishes mesh {event.mesh}"
    return f"{to} publishes mesh {event.mesh}" if to else f"no node publishes mesh {event.mesh}"


def _mesh(event: EventFields) -> str:
    words = {"seen": "is reachable", "expired": "is unreachable", "dropped": "was removed from the list"}
    word = event.kind.partition(".")[2]
    return with_reason(f"mesh {event.mesh} {words[word]}" if word in words else "", event.text("reason"))


def _placement(event: EventFields) -> str:
    """Returns `orders: copied from web-2`. Agents up to 0.2.0 leave the verb out of some reasons."""
    word = event.kind.partition(".")[2]
    reason = event.text("reason")
    if word == "avoided":
        return with_reason(f"avoids {event.text('target')}", reason)
    return with_reason(event.text("target"), reason or word)


def _alert(event: EventFields) -> str:
    words = {
        "firing": "alert",
        "over": "alert resolved",
        "told": "notification sent",
        "failed": "notification failed",
    }
    word = event.kind.partition(".")[2]
    return with_reason(words.get(word, f"alert {clean(word)}"), event.text("reason"))


def _check(event: EventFields) -> str:
    """Returns `check shop went down: REASON`. The role `observe` gets neither names nor reasons."""
    change = "went down" if event.kind == "check.down" else "recovered"
    names = event.text("subject")
    if event.text("count") not in ("", "1"):
        return with_reason(f"{event.text('count')} checks {change}", names)
    subject = f"check {names}" if names else "a check"
    return with_reason(f"{subject} {change}", event.text("reason"))


_MADE: dict[str, Callable[[EventFields], str]] = {
    "alert": _alert,
    "check.down": _check,
    "check.recovered": _check,
    "control.received": _received,
    "control.sent": _sent,
    "daemon": _daemon,
    "lease.changed": _speaker,
    "login.refused": _refused,
    "mesh": _mesh,
    "node.evicted": _left,
    "node.maintenance": lambda e: with_reason(e.text("to").replace("_", " "), e.text("reason"), e.text("by")),
    "node.ready": lambda e: with_reason("started", e.text("reason")),
    "node.stopping": _stops,
    "order.obeyed": lambda e: with_reason(
        f"{e.text('op').replace('_', ' ')} as ordered while it was away: {e.text('result')}",
        e.text("reason"),
        e.text("by"),
    ),
    "placement": _placement,
    "reach.checked": lambda e: with_reason(f"checked a connection to {e.text('target')}", "", e.text("by")),
    "spec.applied": lambda e: with_reason(
        f"uses the spec that {e.text('by') or 'an unknown operator'} applied", e.text("reason")
    ),
    "spec.void": lambda e: (
        f"the spec that {e.text('by') or 'an unknown operator'} applied is no longer valid"
    ),
    "ssh.opened": lambda e: with_reason(
        f"opened a connection to sshd on {e.text('target')}", "", e.text("by")
    ),
    "visitor.came": lambda e: f"ssh login{_whose(e)}",
}
