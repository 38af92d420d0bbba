"""Declares the logins and roles that may call each RPC method, and how a host's `max_role` limits them. Pure.

`agent.mesh.access.guard` enforces the table for every method that a node serves. The role that a signed op requires is
declared separately, in its `Verb`.
"""

import logging
from collections.abc import Callable, Mapping, Set
from functools import partial
from typing import Any, Protocol

import msgspec

from agent.protocol import redaction
from agent.protocol.lists import LISTS
from agent.protocol.lists.disks import DU
from agent.protocol.lists.host_details import DESCRIPTIONS, LOGINS
from agent.protocol.lists.list_spec import ListSpec
from agent.protocol.ops.message import ROLES, VERBS, role_suffices
from discovery.errors import Refused

logger = logging.getLogger(__name__)


OBSERVE = "observe"
OPERATE = "operate"
ADMIN = "admin"
COMMAND_LOG_PREFIX = "run:"
"""Prefix of the log name under which a failed command's output can be read."""

# The kinds of login.
MEMBER = "member"
HOME = "home"
OP = "op"
JOIN = "join"
MESH = "mesh"
KNOCK = "knock"
NODE = "node"
BACKBONE = "backbone"
MEMBERS = frozenset({MEMBER})
READERS = frozenset({HOME, OP})
"""The login kinds of users: a local client that shares the node's home, and an operator's key."""
OWN_MESH = READERS | MEMBERS
FORWARDERS = frozenset({MEMBER, MESH})
"""The login kinds of nodes that forward a user's request. They may forward it only to its target."""
ANYBODY = READERS | FORWARDERS


class Caller(Protocol):
    """The authenticated client or node that makes an RPC call."""

    @property
    def kind(self) -> str: ...
    @property
    def role(self) -> str | None: ...


class Right(msgspec.Struct, frozen=True):
    """The access rule of one RPC method."""

    logins: Set[str]
    """The kinds of login that may call the method."""
    role: str | None = OBSERVE
    """The role that an operator or another mesh needs. None accepts any role, including `append`."""
    max_role: str = OBSERVE
    """The lowest `max_role` setting at which a host serves requests that concern itself."""
    node_key: str | None = None
    """The request key that can name another node. A host forwards such a request regardless of its own `max_role`."""
    audited_as: str | None = None
    """Name under which the audit lists a refusal."""
    redact: redaction.Redact | None = None
    """Removes the quotes (command lines and single log lines) from each response to a role below `operate`."""
    has_quotes: bool = False
    """True if a response may quote other hosts. Only an operator of the mesh sees those quotes."""
    operator: Callable[[Mapping[str, object]], str | None] | None = None
    """Returns the role that a ticket must prove if the request concerns another host, or None if it needs no ticket."""
    needs_admin: Callable[[Mapping[str, object]], bool] | None = None
    """Returns True if a request's parameters require `admin`, both as the caller's role and as the host's `max_role`."""


def _each(right: Right, *methods: str) -> dict[str, Right]:
    return dict.fromkeys(methods, right)


def _is_command_output(params: Mapping[str, object]) -> bool:
    return str(params.get("name")).startswith(COMMAND_LOG_PREFIX)


def _operate(params: Mapping[str, object]) -> str:
    return OPERATE


def _admin(params: Mapping[str, object]) -> str:
    return ADMIN


def _role_for_log(params: Mapping[str, object]) -> str:
    return ADMIN if _is_command_output(params) else OPERATE


def _role_for_page(params: Mapping[str, object]) -> str | None:
    return OPERATE if params.get("whole_report") else None


def _decided_by_handler(params: Mapping[str, object]) -> str:
    """Returns the lowest role, for a method whose handler checks the ticket (the proof of an operator's role) itself.

    Such a method also responds without a ticket, but with less data.
    """
    return OBSERVE


def _role_for_list(spec: ListSpec[Any], params: Mapping[str, object]) -> str | None:
    is_for_notification = spec is DU and params.get("brief") is True
    is_private = spec.role != OBSERVE and not is_for_notification
    if is_private or params.get("refresh"):
        return OPERATE
    return _decided_by_handler(params) if spec.has_private_fields else None


def _with_quotes(logins: Set[str], redact: redaction.Redact, node_key: str | None = None) -> Right:
    return Right(logins, node_key=node_key, redact=redact, has_quotes=True)


def _list_rights(spec: ListSpec[Any]) -> dict[str, Right]:
    """Returns the access rules, by RPC method name, for a listing such as `qd disks`.

    Each listing has one method for clients. If it collects rows from several nodes, it has a second method that returns
    a single node's rows.
    """
    operator = partial(_role_for_list, spec)
    rights = {spec.name: Right(READERS, spec.role, has_quotes=True, operator=operator)}
    if spec.fan_out != "none":
        logins = FORWARDERS if spec.other_meshes else MEMBERS
        rights[spec.own_method.name] = Right(
            logins, spec.other_meshes or OBSERVE, max_role=spec.role, operator=operator
        )
    return rights


RIGHTS: dict[str, Right] = {
    # Signed ops are authorized by their signature, not by the login that delivers them.
    **_each(Right(ANYBODY, None), "hello", "challenge", "known_keys", "op"),
    **_each(Right(ANYBODY), "run", "run_resume", "copy", "confirm_change"),
    **_each(Right(READERS), "inviter", "artifact_put"),
    "join_keys": Right({OP}, ADMIN),
    "holders": Right(READERS, None),
    # Lists, and each node's share of them.
    **{method: right for spec in LISTS.values() for method, right in _list_rights(spec).items()},
    **_list_rights(DESCRIPTIONS),
    **_list_rights(LOGINS),
    **_each(Right(READERS), "past", "history", "unsendable", "alert_rules"),
    **_each(Right(FORWARDERS), "own_past", "own_history"),
    "search": Right(READERS, has_quotes=True, operator=_operate),
    "own_search": Right(FORWARDERS, operator=_decided_by_handler),
    "service_history": Right(READERS),
    "own_service_history": Right(FORWARDERS, OPERATE),
    "own_alerts": Right(FORWARDERS, OPERATE),
    "own_checks": Right(FORWARDERS, OPERATE),
    **_each(Right(MEMBERS), "check_news", "kept_checks", "probe_checks", "own_ping_port"),
    "ping_port": Right(READERS),
    **_each(Right(MEMBERS), "own_chains", "own_refusals", "own_unsendable"),
    "reach": Right(READERS, OPERATE, audited_as="reach", operator=_operate),
    **_each(Right(READERS, OPERATE, operator=_operate), "config", "suggestions"),
    **_each(
        Right(MEMBERS, max_role=OPERATE, operator=_operate), "own_reach", "own_config", "own_suggestions"
    ),
    # Nodes, events, the spec and stored data.
    **_each(Right(READERS), "nodes", "meshes", "resolve", "keys", "spec_text"),
    "doctor": Right(READERS, has_quotes=True),
    "spec": Right(ANYBODY),
    "node": Right(
        ANYBODY, node_key="id", redact=redaction.redact_node_page, has_quotes=True, operator=_role_for_page
    ),
    "last": Right(READERS, redact=redaction.redact_node_page, has_quotes=True, operator=_role_for_page),
    "events": _with_quotes(ANYBODY, redaction.redact_events, "node"),
    "follow": _with_quotes(ANYBODY, redaction.redact_event, "node"),
    "own_events": _with_quotes(FORWARDERS, redaction.redact_events),
    **_each(_with_quotes(READERS, redaction.redact_events), "watch", "others_events"),
    "audit": _with_quotes(READERS, redaction.redact_audit),
    "tail": Right(OWN_MESH, has_quotes=True),
    **_each(Right(OWN_MESH), "artifact", "pulls", "blob", "blob_list", "blob_suspect"),
    **_each(Right(READERS), "fetch", "fetch_list", "fetch_suspect"),
    # Logs, output and shells of one host.
    "service_named": Right(ANYBODY, OPERATE, OPERATE, "node"),
    "daemon_log": Right(ANYBODY, OPERATE, OPERATE, "node", operator=_operate),
    "service_log": Right(
        ANYBODY, OPERATE, OPERATE, "node", needs_admin=_is_command_output, operator=_role_for_log
    ),
    "log_cause": Right(MEMBERS, max_role=OPERATE),
    **_each(
        Right(ANYBODY, OPERATE, OPERATE, "target", audited_as="connect", operator=_operate), "connect", "sshd"
    ),
    **_each(Right(OWN_MESH, ADMIN, ADMIN, "node", operator=_admin), "image_plan", "job_output"),
    "job_obstacles": Right(OWN_MESH, OPERATE),
    "test_alert": Right(OWN_MESH, OPERATE),
    "mask_secrets": Right(READERS, OPERATE),
    "test_contact": Right(READERS, OPERATE),
    "own_test_contact": Right(MEMBERS, max_role=ADMIN),
    "self_test": Right({HOME}),
    "greet": Right(READERS, ADMIN),
    "own_greet": Right(MEMBERS),
    # Between nodes.
    **_each(Right(MEMBERS), "push_pull", "gossip", "by_relay", "echo", "watched_meshes"),
    "own_kept_out": Right(MEMBERS),
    **_each(Right(MEMBERS), "machine", "inventory", "ages", "job_begin", "job_lacks", "connect_back"),
    **_each(Right(MEMBERS), "chain_vectors", "chain_pull", "chain_push", "chain_trace", "chain_latest"),
    **_each(Right(MEMBERS), "holdings", "holdings_changed", "place", "evict", "confirm", "migrate"),
    **_each(Right(MEMBERS), "keep_copies", "snapshot", "newest_snapshot", "offer_snapshot"),
    "kept_copy": Right(MEMBERS, operator=_decided_by_handler),
    **_each(Right(MEMBERS, max_role=ADMIN), "secret_values", "keep_secret"),
    "relay": Right(ANYBODY),
    "arrive": Right({MEMBER, BACKBONE}),
    "directory": Right(FORWARDERS),
    "backbone_push_pull": Right({BACKBONE}),
    "knock": Right({KNOCK}),
    "access": Right(OWN_MESH | {KNOCK, NODE}, None),
    "spread_access": Right(READERS),
    "unsigned_nodes": Right(READERS),
    "own_waiting": Right(MEMBERS),
    "keyring": Right({MEMBER, NODE}),
    **_each(Right({JOIN}), "admission", "join", "joined_access"),
}


def role_of(caller: Caller) -> str | None:
    """Returns the caller's role on this host. The local client has `admin`, and another node of the mesh has `observe`."""
    return {HOME: ADMIN, MEMBER: OBSERVE}.get(caller.kind, caller.role)


def quote_role(caller: Caller, max_role: str = ADMIN) -> str | None:
    """Returns the role that decides which quoted text, such as log lines, the caller sees. `max_role` caps that role.

    Other nodes of the mesh get the quoted text, because any host may have to put it into a notification. Each agent then
    hides the text of other hosts from users who aren't operators of the mesh.
    """
    role = OPERATE if caller.kind == MEMBER else role_of(caller)
    return None if role is None else min(role, max_role, key=ROLES.index)


def require_role(caller: Caller, needed: str, action: str = "this") -> None:
    """Raises Refused with the code `role` unless the login has the role `needed`."""
    if not role_suffices(role_of(caller), needed):
        logger.debug("refused: a %s login has the role %s, and needs %s", caller.kind, caller.role, needed)
        subject = "a node of another mesh" if caller.kind == MESH else "the login"
        fix = "; name a node of its own mesh with --via" if caller.kind == MESH else ""
        raise Refused("role", f"{action} needs role {needed}, and {subject} has {caller.role}{fix}")


def require_max_role(host: str, max_role: str, needed: str, action: str = "this") -> None:
    """Raises Refused with the code `max_role` if the host's `max_role` is below the role `needed`."""
    if not role_suffices(max_role, needed):
        logger.debug("refused: max_role is %s, and the request needs %s", max_role, needed)
        reason = f'{action} needs role {needed}, and {host} has max_role = "{max_role}"'
        raise Refused(
            "max_role", f"{reason}; that can only be changed on the host, or with `qd deploy --max-role`"
        )


def max_role_for(verb: str) -> str:
    """Returns the lowest value of a host's `max_role` setting that permits the command `verb`.

    That setting caps the role of every operator on the host.
    """
    # A mesh-wide op doesn't affect the host that commits it.
    if VERBS[verb].mesh_wide:
        return OBSERVE
    return max(VERBS[verb].role, OPERATE, key=ROLES.index)
