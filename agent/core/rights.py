"""The role that each method of a node requires, and how a host's `max_role` limits it.

`agent.mesh.access.guard` applies the table to every method that a node serves. A signed op has a role of its own, which
stands in its `Verb`. Pure.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Set
from typing import Any, Protocol

import msgspec

from agent.core import redaction
from agent.core.lists import LISTS
from agent.core.lists.list_spec import ListSpec
from agent.core.ops.message import ROLES, VERBS, role_suffices
from discovery.errors import Refused

OBSERVE, OPERATE, ADMIN = "observe", "operate", "admin"
COMMAND_LOG_PREFIX = "run:"
"""Begin of the name under which the output of a failed command is read as a log."""

MEMBER, HOME, OP, JOIN, MESH, KNOCK, BACKBONE = "member", "home", "op", "join", "mesh", "knock", "backbone"
MEMBERS = frozenset({MEMBER})
READERS = frozenset({HOME, OP})
"""Logins of people."""
OWN_MESH = READERS | MEMBERS
CARRIERS = frozenset({MEMBER, MESH})
"""Nodes that forward the call of somebody else. They may forward it to its target only."""
ANYBODY = READERS | CARRIERS


class Caller(Protocol):
    """The login of a link."""

    @property
    def kind(self) -> str: ...
    @property
    def role(self) -> str | None: ...


class Right(msgspec.Struct, frozen=True):
    """The condition for calling one method."""

    logins: Set[str]
    role: str | None = OBSERVE
    """Role that an operator or another mesh needs; None if any will do, also `append`."""
    max_role: str = OBSERVE
    """Lowest `max_role` with which a host serves the method about itself."""
    node_key: str | None = None
    """Parameter that can name another node. A host passes such a call on, whatever its own `max_role` is."""
    audited_as: str | None = None
    """Name under which the audit lists a refusal."""
    redact: redaction.Redact | None = None
    """Takes out of each answer what needs the role `operate`, for logins below it."""
    needs_admin: Callable[[Mapping[str, object]], bool] | None = None
    """Returns True for the parameters with which the method needs `admin`, as role and as `max_role`."""


def _each(right: Right, *methods: str) -> dict[str, Right]:
    return dict.fromkeys(methods, right)


def _is_command_output(params: Mapping[str, object]) -> bool:
    return str(params.get("name")).startswith(COMMAND_LOG_PREFIX)


def _of_list(spec: ListSpec[Any]) -> dict[str, Right]:
    own = Right(CARRIERS if spec.other_meshes else MEMBERS, spec.other_meshes or OBSERVE, max_role=spec.role)
    return {spec.name: Right(READERS, spec.role)} | (
        {} if spec.asks == "nobody" else {spec.own_method.name: own}
    )


RIGHTS: dict[str, Right] = {
    # Signed ops. The signature decides, not the login that brings it.
    **_each(Right(ANYBODY, None), "hello", "challenge", "known_keys", "op"),
    **_each(Right(ANYBODY), "run", "run_resume", "copy", "confirm_change"),
    **_each(Right(READERS), "invite", "artifact_put"),
    "holders": Right(READERS, None),
    # Lists, and each node's share of them.
    **{method: right for spec in LISTS.values() for method, right in _of_list(spec).items()},
    **_each(Right(READERS), "past", "history", "search", "unsendable", "alert_rules"),
    **_each(Right(CARRIERS), "dead_failures", "own_past", "own_history", "own_search"),
    "service_history": Right(READERS),
    "own_service_history": Right(CARRIERS, OPERATE),
    "own_alerts": Right(CARRIERS, OPERATE),
    "own_checks": Right(CARRIERS, OPERATE),
    **_each(Right(MEMBERS), "check_news", "kept_checks", "probe_checks", "own_ping_port"),
    "ping_port": Right(READERS),
    **_each(Right(MEMBERS), "own_chains", "own_refusals", "own_unsendable"),
    "reach": Right(READERS, OPERATE, audited_as="reach"),
    "own_reach": Right(MEMBERS, max_role=OPERATE),
    "config": Right(READERS, OPERATE),
    "own_config": Right(MEMBERS, max_role=OPERATE),
    "suggestions": Right(READERS, OPERATE),
    "own_suggestions": Right(MEMBERS, max_role=OPERATE),
    # Nodes, events, the spec and stored data.
    **_each(Right(READERS), "nodes", "meshes", "resolve", "doctor", "keys", "spec_text"),
    "spec": Right(ANYBODY),
    "node": Right(ANYBODY, redact=redaction.node_page),
    "last": Right(OWN_MESH, redact=redaction.node_page),
    "events": Right(ANYBODY, redact=redaction.events),
    "follow": Right(ANYBODY, redact=redaction.event),
    "own_events": Right(CARRIERS, redact=redaction.events),
    **_each(Right(READERS, redact=redaction.events), "watch", "others_events"),
    "audit": Right(READERS, redact=redaction.audit),
    **_each(Right(OWN_MESH), "tail", "artifact", "pulls", "blob", "blob_list", "blob_suspect"),
    **_each(Right(READERS), "fetch", "fetch_list", "fetch_suspect"),
    # Logs, output and shells of one host.
    **_each(Right(ANYBODY, OPERATE, OPERATE, "node"), "daemon_log", "service_named"),
    "service_log": Right(ANYBODY, OPERATE, OPERATE, "node", needs_admin=_is_command_output),
    **_each(Right(ANYBODY, OPERATE, OPERATE, "target", audited_as="connect"), "connect", "sshd"),
    "job_output": Right(OWN_MESH, ADMIN, ADMIN, "node"),
    "test_alert": Right(OWN_MESH, OPERATE),
    "mask_secrets": Right(READERS, OPERATE),
    "test_contact": Right(READERS, OPERATE),
    "own_test_contact": Right(MEMBERS, max_role=ADMIN),
    "self_test": Right({HOME}),
    "greet": Right(READERS, ADMIN),
    "own_greet": Right(MEMBERS),
    # Between nodes.
    **_each(Right(MEMBERS), "push_pull", "gossip", "by_relay", "echo", "keyring", "watched_meshes"),
    "own_lock_out": Right(MEMBERS),
    **_each(
        Right(MEMBERS), "machine", "inventory", "ages", "reads_spec", "job_begin", "job_lacks", "connect_back"
    ),
    **_each(Right(MEMBERS), "chain_vectors", "chain_pull", "chain_push", "chain_trace", "chain_latest"),
    **_each(Right(MEMBERS), "holdings", "holdings_changed", "place", "evict", "confirm", "migrate"),
    **_each(Right(MEMBERS), "keep_copies", "kept_copy", "snapshot", "newest_snapshot", "offer_snapshot"),
    **_each(Right(MEMBERS, max_role=ADMIN), "secret_values", "keep_secret"),
    "relay": Right(ANYBODY),
    "arrive": Right({MEMBER, BACKBONE}),
    "directory": Right(CARRIERS),
    "backbone_push_pull": Right({BACKBONE}),
    "knock": Right({KNOCK}),
    **_each(Right({JOIN}), "admission", "join"),
}


def role_of(caller: Caller) -> str | None:
    """Returns the role of a login. The home's own client has every right, and so has a member: it has checked the role of
    the person for whom it asks."""
    return ADMIN if caller.kind in (HOME, MEMBER) else caller.role


def role_here(caller: Caller, max_role: str) -> str | None:
    """Returns the role that a login has on a host: the lower of its own role and the host's `max_role`."""
    role = role_of(caller)
    return None if role is None else min(role, max_role, key=ROLES.index)


def has_role(caller: Caller, needed: str, max_role: str = ADMIN) -> bool:
    """Returns True if a login has the role `needed`, on a host with this `max_role`."""
    return role_suffices(role_here(caller, max_role), needed)


def require_role(caller: Caller, needed: str, what: str = "this") -> None:
    """Raises Refused `role` unless the login has the role `needed`."""
    if not has_role(caller, needed):
        who = "a node of another mesh" if caller.kind == MESH else "the login"
        fix = "; name a node of its own mesh with --via" if caller.kind == MESH else ""
        raise Refused("role", f"{what} needs role {needed}, and {who} has {caller.role}{fix}")


def require_max_role(host: str, max_role: str, needed: str, what: str = "this") -> None:
    """Raises Refused `max_role` unless the host of that name allows what needs the role `needed`."""
    if not role_suffices(max_role, needed):
        why = f'{what} needs role {needed}, and {host} has max_role = "{max_role}"'
        raise Refused(
            "max_role", f"{why}; that can only be changed on the host, or with `qd deploy --max-role`"
        )


def max_role_for(verb: str) -> str:
    """Returns the lowest `max_role` with which a host takes an op. An op for the whole mesh does nothing to the host that
    commits it, and an invitation only concerns keys."""
    return (
        OBSERVE
        if VERBS[verb].mesh_wide or verb == "invite"
        else max(VERBS[verb].role, OPERATE, key=ROLES.index)
    )
