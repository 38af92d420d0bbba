"""Checks for `qd doctor` which operator keys the hosts accept, using the rows of `qd operators --all`. Pure."""

from collections.abc import Iterator, Sequence

from agent.chain.admin.admin_state import Spec
from agent.mesh.access.key_policy import has_admin
from agent.protocol.api.doctor import DoctorCheck
from agent.protocol.lists.listing import AWAY, Listing
from agent.protocol.lists.operators import ADDED, COPIED, MESH, OPERATORS, ListedOperator, roster_lines
from agent.protocol.ops.message import role_suffices


def access_checks(listing: Listing, spec: Spec | None, now_ms: int) -> list[DoctorCheck]:
    """Returns `qd doctor` results about the operator keys that hosts accept: each problem, or else one success."""
    keys = OPERATORS.decode(listing.rows)
    failures = [
        f"{key.node} accepts {key.comment} ({key.fingerprint}) as {key.role}, and that key may have been "
        f"copied from another machine; in authorized_operators on {key.node}, delete the key's line, "
        "or delete the comment above it to keep the key"
        for key in keys
        if key.source == COPIED
    ]
    if not has_admin(roster_lines(keys), now_ms):
        failures.append(
            "the mesh has no unexpired admin; add your key to genesis_operators on every host, as the disaster "
            "recovery guide describes"
        )
    warnings = [f"{note.node}: {note.text}" for note in listing.notes if note.code != AWAY]
    warnings += _unexpected_key_warnings(keys, set(listing.more.get("own_keys", {}).values()))
    if spec is not None and any(key.revoked and key.fingerprint == spec.fingerprint for key in keys):
        warnings.append(
            f"the active spec was applied by {spec.by}, whose key is revoked, and its programs still run; review it "
            "with `qd specs`, then apply it again or restore an earlier one"
        )
    checks = [_check(False, text) for text in failures]
    checks += [_check(None, text) for text in warnings]
    return checks or [_check(True, "the responding hosts accept only the keys in `qd operators --all`")]


def _unexpected_key_warnings(keys: Sequence[ListedOperator], host_keys: set[str]) -> Iterator[str]:
    """Yields a warning for each key that has more access on a host than its mesh role suggests."""
    mesh_roles = {key.fingerprint: key.role for key in keys if key.node is None}
    for key in keys:
        accepts = f"{key.node} accepts {key.comment} as {key.role}"
        mesh_role = mesh_roles.get(key.fingerprint)
        if key.source == MESH:
            yield f"{accepts}, because its list of the mesh's operators differs; see `qd operators --all`"
        elif key.source == ADDED and mesh_role and not role_suffices(mesh_role, str(key.role)):
            yield f"{accepts}, although the key's role in the mesh is {mesh_role}; see its authorized_operators"
        elif key.source == ADDED and not mesh_role and key.fingerprint in host_keys:
            yield f"{accepts}, so root on the host with that key can command {key.node}; see its authorized_operators"


def _check(ok: bool | None, text: str) -> DoctorCheck:
    return {"what": "access", "ok": ok, "text": text, "of_mesh": True}
