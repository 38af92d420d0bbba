"""Formats events as phrases that follow the node's name, such as `left: shut down, by ops`.

An unknown kind of event, which a newer agent may send, is described by the kind's own name.
"""

from collections.abc import Callable

from agent.protocol.ops.message import VERBS
from agent.views.events.event_fields import EventFields
from discovery.lifecycle import THERE_BEFORE

ENDING_TEXTS = {
    "control_op": "shut down",
    "signal": "stopped on its host",
    "console_exit": "its console was closed",
    "update": "for its update",
    "error": "after an error",
}
"""Display text for each reason code with which an agent stops."""
PLAIN_REASONS = frozenset(
    {"synced with a first peer", "started", "drain", "drained", "update", "updated", "resumed"}
)
"""Routine reasons for a state change, which are omitted from the event's text."""
LOGIN_REFUSAL_TEXTS = {
    "flood": "too many connections were waiting to log in",
    "links_full": "too many connections are open",
    "login": "its key is not accepted",
    "login_timeout": "it took too long",
    "no_link": "the client sent no request",
    "not_ssh": "not an ssh client",
    "rate": "too many attempts",
    "too_many_keys": "too many keys were tried",
    "wrong_mesh_key": "the two nodes share no mesh key",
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
"""Display text for each kind of event. If it is empty, only the event's reason is shown."""


def event_sentence(event: EventFields) -> str:
    """Formats an event as a phrase that follows the node's name."""
    if event.kind in ("node.changed", "node.state_changed", "node.joined") and event.to_state:
        return _state(event)
    group, _, rest = event.kind.partition(".")
    formatter = _FORMATTERS.get(event.kind) or _FORMATTERS.get(group)
    if formatter is not None:
        return formatter(event)
    text = KIND_TEXTS.get(event.kind, rest.replace("_", " ") or group)
    return with_reason(text, event.reason, event.by)


def with_reason(head: str, reason: str, by: str = "") -> str:
    """Joins the parts as `HEAD: REASON, by BY`, omitting the empty ones."""
    joined = ": ".join(part for part in (head, reason) if part)
    return f"{joined}, by {by}" if by and joined else joined or by


def remaining_problem(event: EventFields) -> str:
    """Returns the problem that a node still has after an event reports its return to the state `alive`.

    Returns an empty string if the event names no problem. Only events that other nodes report include one.
    """
    is_seen_by_peer = event.kind == "node.changed" and event.to_state == "alive"
    is_routine = event.reason in PLAIN_REASONS or event.reason == THERE_BEFORE
    return event.reason if is_seen_by_peer and not is_routine else ""


def _state(event: EventFields) -> str:
    state = event.to_state
    if state == "dead":
        return _death_text(event)
    reason = event.reason
    if reason == THERE_BEFORE:
        return f"{state}, as before"

    previous = event.from_
    label = state
    if event.kind == "node.joined":
        label = "joined" if state in ("joining", "alive") else f"joined, {state}"
    elif state == "alive" and previous not in ("", "joining"):
        label = "alive again"

    if remaining_problem(event):
        return f"{label}, but {reason}"
    is_redundant = reason in PLAIN_REASONS or reason in (state, previous)
    return with_reason(label, "" if is_redundant else reason, event.by)


def _death_text(event: EventFields) -> str:
    witnesses = event.by
    if event.mesh:
        witnesses = witnesses.replace(f"{event.mesh}.", "")
    match event.source:
        case "exited":
            return "dead: its process has exited" + (f", reported by {witnesses}" if witnesses else "")
        case "left":
            return "dead: stopped or shut down, and not back in time"
        case "silent":
            return "dead: it doesn't respond" + (f" to {witnesses}" if witnesses else "")
    return "dead"


def _eviction_text(event: EventFields) -> str:
    return _ending_text("left", event) if event.source == "left" else "removed from the list: it is dead"


def _ending_text(verb: str, event: EventFields) -> str:
    return with_reason(verb, ENDING_TEXTS.get(event.reason, event.reason), event.by)


def _daemon(event: EventFields) -> str:
    texts = {"exited_cleanly": "exited", "released": "is no longer managed"}
    action = event.kind.partition(".")[2]
    return with_reason(f"{event.daemon} {texts.get(action, action.replace('_', ' '))}", event.reason)


def _op(event: EventFields, effective: bool, node: str) -> str:
    """Describes an operation in the past tense (`cordoned web-1`) if it took effect, and otherwise as `cordon web-1`."""
    op = event.op
    verb = VERBS.get(op)
    if verb is None:
        return f"sent {op.replace('_', ' ')} to {node or 'the host'}" if effective else op.replace("_", " ")
    what = verb.what.format(node=node or "the host")
    if event.affects:
        what = f"{what} ({event.affects})" if verb.mesh_wide else event.affects
    return f"{verb.past if effective else verb.present} {what}"


def _received_op_text(event: EventFields) -> str:
    """Returns `ops cordoned web-1`, or `ops tried to cordon web-1: refused, REASON`."""
    by = event.by or "an unknown operator"
    if not event.op:
        return with_reason(f"{by} sent a command", event.reason)
    if event.result == "accepted" and event.op in ("start", "stop", "restart", "reload", "stop_process"):
        return with_reason(f"{by} asked to {_op(event, False, event.node)}", event.reason)
    if event.result in ("", "done", "accepted"):
        return with_reason(f"{by} {_op(event, True, event.node)}", event.reason)
    attempt = f"{by} tried to {_op(event, False, event.node)}: {event.outcome}"
    return f"{attempt}, {event.reason}" if event.reason else attempt


def _sent_op_text(event: EventFields) -> str:
    """Describes an operation that a node forwarded, as in `sent to web-1: cordon, done`.

    The forwarding node has no information about who signed the operation.
    """
    phrases = (event.op.replace("_", " "), event.result, event.reason)
    return with_reason(f"sent to {event.target}", ", ".join(filter(None, phrases)), event.by)


def _refused_login_text(event: EventFields) -> str:
    reason = LOGIN_REFUSAL_TEXTS.get(event.reason, event.reason)
    logins = "a login" if event.count == 1 else f"{event.count} more logins"
    return with_reason(f"refused {logins}{_login_origin(event)}", reason)


def _login_origin(event: EventFields) -> str:
    key = f" with key {event.key}" if event.key else ""
    address = f" from {event.addr}" if event.addr else ""
    return key + address


def _publisher_text(event: EventFields) -> str:
    publisher = event.to
    if publisher and publisher == event.node:
        return f"publishes mesh {event.mesh}"
    return f"{publisher} publishes mesh {event.mesh}" if publisher else f"no host publishes mesh {event.mesh}"


def _mesh(event: EventFields) -> str:
    texts = {"seen": "is reachable", "expired": "is unreachable", "dropped": "was removed from the list"}
    action = event.kind.partition(".")[2]
    return with_reason(f"mesh {event.mesh} {texts[action]}" if action in texts else "", event.reason)


def _placement(event: EventFields) -> str:
    """Describes a `placement.*` event, such as `orders: copied from web-2` for a replica of the log `orders`.

    The text after the colon is the event's reason.
    """
    action = event.kind.partition(".")[2]
    if action == "avoided":
        return with_reason(f"avoids {event.target}", event.reason)
    return with_reason(event.target, event.reason or action)


def _alert(event: EventFields) -> str:
    texts = {
        "firing": "alert",
        "over": "alert resolved",
        "told": "notification sent",
        "failed": "notification failed",
    }
    action = event.kind.partition(".")[2]
    return with_reason(texts.get(action, f"alert {action}"), event.reason)


def _check(event: EventFields) -> str:
    """Describes a check's failure or recovery, as in `check shop went down: REASON`."""
    change = "went down" if event.kind == "check.down" else "recovered"
    names = event.subject
    if event.count != 1:
        return with_reason(f"{event.count} checks {change}", names)
    subject = f"check {names}" if names else "a check"
    return with_reason(f"{subject} {change}", event.reason)


_FORMATTERS: dict[str, Callable[[EventFields], str]] = {
    "alert": _alert,
    "check.down": _check,
    "check.recovered": _check,
    "control.received": _received_op_text,
    "control.sent": _sent_op_text,
    "daemon": _daemon,
    "lease.changed": _publisher_text,
    "login.refused": _refused_login_text,
    "mesh": _mesh,
    "node.evicted": _eviction_text,
    "node.maintenance": lambda event: with_reason(event.to.replace("_", " "), event.reason, event.by),
    "node.ready": lambda event: with_reason("started", event.reason),
    "node.stopping": lambda event: _ending_text("stops", event),
    "order.obeyed": lambda event: with_reason(
        f"{event.op.replace('_', ' ')} as ordered while it was away: {event.result}",
        event.reason,
        event.by,
    ),
    "placement": _placement,
    "reach.checked": lambda event: with_reason(f"checked a connection to {event.target}", "", event.by),
    "spec.applied": lambda event: with_reason(
        f"uses the spec that {event.by or 'an unknown operator'} applied", event.reason
    ),
    "spec.void": lambda event: (
        f"the spec that {event.by or 'an unknown operator'} applied is no longer valid"
    ),
    "ssh.opened": lambda event: with_reason(f"opened a connection to sshd on {event.target}", "", event.by),
    "visitor.came": lambda event: f"ssh login{_login_origin(event)}",
}
"""Formatters by event kind, or by the part of the kind before the dot."""
