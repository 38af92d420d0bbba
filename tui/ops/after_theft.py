"""Lists what the operator still has to do after `--stolen`."""

import logging
import shlex
from collections.abc import Sequence

from agent.mesh.admission.key_replacement import former_operator_keys
from agent.protocol.lists.listing import Query
from agent.protocol.lists.operators import OPERATORS
from agent.protocol.lists.secrets import SECRETS
from agent.protocol.lists.specs import SPECS
from agent.spec.parser import read_spec
from agent.spec.secret_rights import permitted_secrets
from agent.text.formatting import date
from discovery.error_log import log_and_ignore
from discovery.errors import QuarterdeckError
from tui.client.client import Client
from tui.client.dial.access_sync import fetch_access
from tui.ops.admit_nodes import never_with_secrets
from tui.ops.revocation import access_in_other_meshes
from tui.ops.scope import Scope
from tui.ops.theft_plan import OwnMachine, Theft, TheftPlan

logger = logging.getLogger(__name__)

GUIDE = 'see "After a theft" in the disaster recovery guide'
REMOVE_SSH_KEYS = "remove the stolen machine's ssh keys from authorized_keys on every host"


async def spec_steps(client: Client) -> list[str]:
    """Returns advice to review the active spec if a revoked key applied it, and otherwise an empty list.

    Revoking a key doesn't stop the programs that a thief may have added to the spec.
    """
    query = Query(mesh=client.mesh)
    revoked = {key.fingerprint for key in (await client.fetch(OPERATORS, query)).rows if key.revoked}
    specs = (await client.fetch(SPECS, query)).rows
    return [
        f"the active spec was applied at {date(spec.at_ms)} by {spec.by}, whose key is revoked; its programs still "
        "run, and its patch windows don't: review it with `qd specs`, then apply it again or restore an earlier one"
        for spec in specs
        if spec.in_force and spec.fingerprint in revoked
    ]


def node_steps(scope: Scope, plan: TheftPlan, machine: OwnMachine) -> list[str]:
    """Returns advice on readmitting the removed nodes that weren't stolen, and on local nodes that are still at risk."""
    steps = [
        f"{node.name} didn't respond, and may still trust the thief: run `qd deploy {node.name}` when it is back"
        for node in plan.offline
    ]
    steps += [
        f"{node.name} stores a stolen key: if it is yours, run `qd rekey {node.name}` on it, then `qd deploy {node.name}`"
        for node in plan.exposed
    ]
    steps += [
        f"{node.name} was admitted with a stolen key: if it is yours, run `qd deploy {node.name}`"
        for node in plan.admitted
    ]
    steps += [
        f"{node.name} runs on this machine and keeps its node key; if the thief also has {scope.home.state}, run "
        f"`qd forget {node.name} --stolen`"
        for node in plan.hosts
        if machine.is_stolen and node.id in machine.running_nodes
    ]
    visitors = [node.name for node in plan.visitors if node.id not in machine.stored_nodes]
    if visitors:
        steps.append(f"let these machines join again, with `qd invite`: {', '.join(visitors)}")
    return steps


async def exposed_secrets(client: Client, theft: Theft, plan: TheftPlan) -> list[str]:
    """Returns the names of the secrets that the thief may have: all, unless only nodes with limited secrets were stolen."""
    query = Query(mesh=client.mesh)
    names = [secret.name for secret in (await client.fetch(SECRETS, query)).rows]
    nodes = {*theft.hosts, *(node.id for node in (*plan.left_out, *plan.at_risk))}
    if plan.had_admin_key or not nodes:
        return names
    members = never_with_secrets(await fetch_access(client))
    if not nodes <= members.keys():
        return names
    with log_and_ignore(logger, "reading the applied specs", QuarterdeckError):
        # Any earlier spec may have given a secret to a node.
        applied = {row.sha256: row.id for row in (await client.fetch(SPECS, query)).rows}
        held: set[str] = set()
        for op_id in applied.values():
            spec = read_spec(await client.spec_text(op_id), already_applied=True)
            for node in nodes:
                held |= permitted_secrets(spec, names, members[node])
        return sorted(held)
    return names


def secret_steps(secrets: Sequence[str], contacts: Sequence[str]) -> list[str]:
    steps = []
    if secrets:
        steps.append(f"change these secrets, and store them with `qd secrets set`: {', '.join(secrets)}")
    if contacts:
        steps.append(
            f"change these contacts' URLs, and store them with `qd contacts add`: {', '.join(contacts)}"
        )
    return steps


async def other_mesh_steps(scope: Scope, theft: Theft) -> list[str]:
    """Returns a line of advice, with the revoke command, for each other mesh that a stolen key may access."""
    backups = former_operator_keys(scope.home)
    replaced = sorted(theft.keys & backups.keys())
    login_scope = scope
    option = ""
    if replaced:
        # The other meshes accept only the old key.
        login_scope = scope.with_key(backups[replaced[0]])
        option = f" --operator-key {shlex.quote(str(backups[replaced[0]]))}"
    remaining = await access_in_other_meshes(login_scope, str(scope.mesh), theft.keys)
    return [
        f"a stolen key {access} in mesh {mesh}: run `qd operators revoke {key} --stolen --mesh {mesh}{option}`"
        for key, mesh, access in remaining
    ]


def closing_steps(scope: Scope, new_key: str | None) -> list[str]:
    steps = []
    if new_key is not None and new_key != str(scope.home.operator_key_file):
        steps.append(f"sign with your new key from now on: add `--operator-key {shlex.quote(new_key)}`")
    return [
        *steps,
        "the stolen folder has the backbone key and the mesh's identity key, so the thief can still see node counts, "
        "relay connections, publish a false status of this mesh, and read meshes that list it in "
        f"authorized_meshes; {GUIDE}",
        "check `qd audit` and `qd operators --all` for changes that aren't yours",
        f"back up {scope.home.config} again",
    ]
