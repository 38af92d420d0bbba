"""`--stolen` of `qd forget` and `qd operators revoke`: shows the plan, runs the lock-out, and lists what remains to do."""

from __future__ import annotations

import logging
import shlex
from collections.abc import Collection, Iterable, Sequence
from contextlib import aclosing
from dataclasses import replace
from typing import TypedDict

from agent.core.formatting import date
from agent.core.lists.contacts import CONTACTS
from agent.core.lists.listing import Query
from agent.core.lists.nodes import ListedNode
from agent.core.lists.operators import OPERATORS, ListedOperator
from agent.core.lists.secrets import SECRETS
from agent.core.lists.specs import SPECS
from agent.core.ops.access_args import HOSTS_MAX
from agent.mesh.admission.key_replacement import former_operator_keys, replace_client_key
from agent.mesh.admission.rekey import local_nodes, replace_node_key
from agent.process.event_log import wall_ms
from agent.process.home import Home
from agent.process.home.own_keys import back_up, key_fingerprint
from discovery import versions
from discovery.errors import LocalError, QuarterdeckError, Refused
from tui.cli.common import print_json, print_text
from tui.cli.mesh_choice import choose_mesh
from tui.cli.send_op import needs_confirmation, require_yes
from tui.client import attach
from tui.client.client import Client
from tui.client.nearby_agents import forget_host
from tui.exit_codes import FAILED, OK, USAGE, Fail, status_of
from tui.keys.known_hosts import KnownHosts
from tui.keys.signers import allowed_roles
from tui.model.user_input.did_you_mean import suggest
from tui.ops.lock_out import LockOutSession, new_key_file
from tui.ops.revocation import access_in_other_meshes, find_key, key_label
from tui.ops.scope import Scope, format_notice, print_notice, suggest_mesh
from tui.ops.theft_plan import MeshView, Theft, TheftPlan, keys_stored_on, plan_theft
from tui.prompts import ask_text

logger = logging.getLogger(__name__)

GUIDE = 'see "After a theft" in the disaster recovery guide'
REMOVE_SSH_KEYS = "remove the stolen machine's ssh keys from authorized_keys on every host"


class LockOutReport(TypedDict):
    """The output of `--stolen --json`."""

    mesh: str
    dry_run: bool
    stolen: list[str]
    new_key: str | None
    revoked: list[str]
    hosts: list[str]
    left_out: list[str]
    secrets: list[str]
    contacts: list[str]
    next_steps: list[str]
    problems: list[str]


async def lock_out_key(scope: Scope, key_name: str, keep: Sequence[str]) -> int:
    """Runs `qd operators revoke KEY --stolen`, and returns the exit status."""
    command = "operators revoke"
    async with aclosing(await _open_session(scope, command)) as session:
        view = await session.view()
        key = find_key(view.keys, key_name, command)
        keys_to_keep = frozenset(find_key(view.keys, text, command).fingerprint for text in keep)
        if key.fingerprint in keys_to_keep:
            raise Fail(USAGE, f"{command}: {key_name} is the stolen key, so --keep can't keep it")
        return await _lock_out(
            session, command, Theft(frozenset({key.fingerprint}), keep=keys_to_keep), view, []
        )


async def lock_out_hosts(scope: Scope, names: Sequence[str], keep: Sequence[str]) -> int:
    """Runs `qd forget HOST --stolen`, and returns the exit status."""
    command = "forget"
    async with aclosing(await _open_session(_scope_for_hosts(scope, names), command, names)) as session:
        view = await session.view()
        hosts = dict(host for name in names for host in _find_hosts(view, name))
        keys_to_keep = frozenset(find_key(view.keys, text, command).fingerprint for text in keep)
        keys: set[str] = set()
        problems = []
        for host_id, name in hosts.items():
            stored = keys_stored_on(host_id, name, view)
            # The keys of a host that is locked out already were revoked first.
            is_known = host_id in view.own_keys or host_id in view.locked_out
            if not is_known and needs_confirmation(scope) and not scope.options["dry_run"]:
                stored = _ask_for_keys(name, stored, view.keys)
            elif not is_known:
                problems.append(
                    f"{name} never reported which operator key it stores; check `qd operators --all`, and run "
                    "`qd operators revoke KEY --stolen` for any key that was on that host"
                )
            keys |= stored
        return await _lock_out(
            session, command, Theft(frozenset(keys - keys_to_keep), hosts, keys_to_keep), view, problems
        )


def _scope_for_hosts(scope: Scope, names: Collection[str]) -> Scope:
    """Returns the scope for the mesh that has the named hosts."""
    meshes = {host.mesh for host in KnownHosts(scope.home).all() if host.name in names or host.id in names}
    if scope.mesh is None and scope.via is None and len(meshes) == 1:
        return replace(scope, mesh=meshes.pop())
    return choose_mesh(scope)


def _find_hosts(view: MeshView, text: str) -> list[tuple[str, str]]:
    """Returns (id, name) of the node with exactly this name or id, or else of all such forgotten nodes.

    A lock-out is permanent, so prefixes and filters aren't accepted.
    """
    listed = [(node.id, node.name) for node in view.nodes]
    matches = [node for node in listed if text in node]
    if len(matches) > 1:
        ids = ", ".join(node_id for node_id, _ in matches)
        raise Fail(USAGE, f"forget: {text}: several nodes have that name; use an id: {ids}")
    matches = matches or [node for node in view.forgotten.items() if text in node]
    if not matches:
        similar = suggest(text, {name for _, name in listed})
        hint = (
            f"did you mean {similar}?" if similar else "--stolen needs the full name, as in `qd nodes --all`"
        )
        raise Fail(USAGE, f"forget: {text}: no such node; {hint}")
    return matches


def _ask_for_keys(host: str, guessed: Collection[str], keys: Sequence[ListedOperator]) -> set[str]:
    print_notice(f"{host} never reported which operator key it stores. These keys have access:")
    for label in dict.fromkeys(key_label(key) for key in keys if not key.revoked):
        print_notice(f"  {label}")
    question = f"which of them were stored on {host}? Enter fingerprints, or `none`"
    reply = ask_text(question, default=" ".join(sorted(guessed)) or "none")
    return {find_key(keys, text, "forget").fingerprint for text in reply.split() if text != "none"}


async def _open_session(scope: Scope, command: str, stolen_names: Collection[str] = ()) -> LockOutSession:
    """Opens the session for locking out a thief. Raises Refused unless its signing key is a mesh admin."""
    if attach.ssh_session_client is not None:
        raise Fail(
            USAGE, f"{command}: --stolen stores keys, so it doesn't work over ssh; run it on your own machine"
        )
    session = LockOutSession(scope, stolen_names)
    try:
        if await _is_admin(session, quiet=new_key_file(scope.home).exists()):
            return session
        if new_key_file(scope.home).exists():
            logger.debug("continuing with the key that an earlier lock-out created")
            await session.sign_with(new_key_file(scope.home))
            if await _is_admin(session):
                return session
        raise Refused("role", f"{command}: --stolen needs a key with the role admin in the mesh")
    except BaseException:
        await session.aclose()
        raise


async def _is_admin(session: LockOutSession, *, quiet: bool = False) -> bool:
    """Returns True if the signer is an admin of the mesh. With `quiet`, a refusal returns False instead of raising."""
    try:
        client = await session.client()
        roles = await allowed_roles(await session.signer(), client, client.id)
    except Refused as error:
        logger.debug("the request for the signer's roles was refused: %s", error.code)
        if quiet:
            return False
        raise
    if roles is None:
        return True
    _, mesh_role = roles
    return mesh_role == "admin"


async def _lock_out(
    session: LockOutSession, command: str, theft: Theft, view: MeshView, problems: list[str]
) -> int:
    """Revokes stolen keys and replaces the mesh key, after confirmation, and prints what remains to be done.

    `problems` collects the reasons why the thief may still have access. Returns FAILED if there are any, except in a
    dry run, which only prints the plan.
    """
    scope = session.scope
    mesh = str(scope.mesh)
    if len(scope.home.meshes()) > 1:
        suggest_mesh(mesh)
    plan = plan_theft(theft, view, await session.signer_keys(), _running_node_ids(scope.home), wall_ms())
    _check_plan(plan, command)
    if plan.to_upgrade:
        problems.append(
            "the mesh keeps its key, and admits no other node until that key is replaced: "
            f"{versions.other_version(*_names(plan.to_upgrade))}, and repeat this command"
        )
    for name in _names(plan.at_risk):
        problems.append(
            f"{name} stores the stolen key, so the thief may have its other keys too; stop its agent, run "
            f"`qd rekey {name}` there, start the agent, and repeat this command"
        )

    report = LockOutReport(
        mesh=mesh,
        dry_run=scope.options["dry_run"],
        stolen=sorted(set(theft.hosts.values())),
        new_key=None,
        revoked=[key.fingerprint for key in plan.revoke],
        hosts=[] if plan.to_upgrade else _names(plan.hosts),
        left_out=_names([*plan.offline, *plan.exposed, *plan.visitors]),
        secrets=[],
        contacts=[],
        next_steps=[],
        problems=problems,
    )
    lines = _plan_lines(plan, theft, mesh)
    if report["dry_run"]:
        _print_report(scope, report, [*lines, "nothing was sent"])
        return OK
    if needs_confirmation(scope):
        warning = f"first {REMOVE_SSH_KEYS}, or the thief can log in and read the new mesh key"
        require_yes(command, "continue?", *lines, warning)

    await session.use_one_of(plan.hosts)
    try:
        await _run_steps(session, theft, plan, report)
    except OSError as error:
        raise LocalError(f"{error.filename}: {error.strerror}; fix that, and repeat the command") from error
    except QuarterdeckError as error:
        text = f"{error}; the lock-out is incomplete, so repeat the command"
        raise Fail(status_of(error), text) from error
    await _add_next_steps(session, theft, plan, report)
    report["next_steps"] = [format_notice(step) for step in report["next_steps"]]
    _print_report(scope, report, ["still to do:", *(f"  {step}" for step in report["next_steps"])])
    return FAILED if problems else OK


def _running_node_ids(home: Home) -> set[str]:
    """Returns the ids of the nodes that are currently running on this machine.

    The stored node keys aren't a reliable source, because a restored backup can have the keys of other machines.
    """
    return {entry.id for entry in home.running()}


def _check_plan(plan: TheftPlan, command: str) -> None:
    if not plan.hosts:
        raise Fail(
            FAILED,
            f"{command}: no other host of the mesh is running; start one, or {GUIDE}: nothing was changed",
        )
    if len(plan.hosts) > HOSTS_MAX:
        raise Fail(
            FAILED, f"{command}: --stolen works for up to {HOSTS_MAX} hosts; {GUIDE}: nothing was changed"
        )


def _plan_lines(plan: TheftPlan, theft: Theft, mesh: str) -> list[str]:
    lines = [f"in mesh {mesh}, this will:"]
    if plan.needs_new_key:
        lines.append("  create a new admin key on this machine, and sign with that key")
    for key in plan.revoke:
        origin = "" if key.fingerprint in theft.keys else f", granted by {key.by}; --keep KEY keeps it"
        lines.append(f"  revoke {key_label(key)}{origin}")
    for label in sorted(set(map(key_label, plan.kept))):
        lines.append(f"  keep trusting {label}")
    if theft.hosts:
        lines.append(f"  lock out {', '.join(sorted(set(theft.hosts.values())))} permanently")
    if plan.to_upgrade:
        lines.append(
            f"  admit only these hosts, and keep the mesh key for now: {', '.join(_names(plan.hosts))}"
        )
    else:
        lines.append(f"  give a new mesh key only to: {', '.join(_names(plan.hosts))}")
    reasons = (
        ("offline", plan.offline),
        ("stores a stolen key", plan.exposed),
        ("not a host", plan.visitors),
    )
    for reason, nodes in reasons:
        if nodes:
            lines.append(f"  leave out ({reason}): {', '.join(_names(nodes))}")
    lines.append(
        "if one of these hosts is unknown or stolen, lock it out too, with `qd forget HOST --stolen`"
    )
    return lines


async def _run_steps(session: LockOutSession, theft: Theft, plan: TheftPlan, report: LockOutReport) -> None:
    """Replaces the keys of this machine, revokes the stolen keys, and replaces the mesh key, in that order."""
    scope = session.scope
    home = scope.home
    is_folder_stolen = _is_home_stolen(home, theft)
    if plan.needs_new_key:
        report["new_key"] = await _replace_signer(session, theft)
    if is_folder_stolen and replace_client_key(home):
        await session.aclose()  # a login with the old client key is about to be closed

    report["revoked"] = []

    def on_revoked(key: ListedOperator) -> None:
        report["revoked"].append(key.fingerprint)
        # Only the plan has the name of a key that the mesh doesn't list.
        planned = next((each for each in plan.revoke if each.fingerprint == key.fingerprint), key)
        _print_progress(scope, f"revoked {key_label(planned)}")

    await session.revoke(theft, on_revoked)
    own_consoles = _own_consoles(home, report["mesh"], await session.view()) if is_folder_stolen else {}
    await _replace_mesh_key(session, theft, plan, report, own_consoles)
    for host_id in theft.hosts:
        forget_host(home, host_id)
    _rekey_local_nodes(home, own_consoles.values(), report)


async def _replace_mesh_key(
    session: LockOutSession, theft: Theft, plan: TheftPlan, report: LockOutReport, own_consoles: Iterable[str]
) -> None:
    """Gives a new mesh key to the plan's hosts, and locks out the stolen hosts and the node ids in `own_consoles`.

    Hosts that don't receive the key are added to `plan.offline`. During an upgrade, only the lock-out takes place.
    """
    scope = session.scope
    remaining = {host.id for host in plan.hosts}
    stolen = {*theft.hosts, *own_consoles}
    if plan.to_upgrade:
        await session.lock_out(remaining, stolen)
    else:
        remaining = await session.replace_mesh_key(remaining, stolen)
    KnownHosts(scope.home).leave_out_others(report["mesh"], remaining)
    failed = [host for host in plan.hosts if host.id not in remaining]
    plan.offline.extend(failed)
    report["left_out"] += _names(failed)
    if theft.hosts:
        _print_progress(scope, f"locked out {', '.join(report['stolen'])}")
    if not plan.to_upgrade:
        report["hosts"] = _names(host for host in plan.hosts if host.id in remaining)
        _print_progress(scope, f"gave a new mesh key to {', '.join(report['hosts'])}")


def _rekey_local_nodes(home: Home, names: Iterable[str], report: LockOutReport) -> None:
    """Replaces the keys of local nodes. Adds a manual step to the report for each node that is still running."""
    for name in names:
        try:
            replace_node_key(home, report["mesh"], name)
        except Refused as error:
            logger.debug("node %s: key not replaced: %s", name, error.code)
            rekey = f"qd rekey {name} --mesh {report['mesh']}"
            report["next_steps"].append(f"stop the node {name} on this machine, and run `{rekey}`")


def _is_home_stolen(home: Home, theft: Theft) -> bool:
    """Returns True if the thief is assumed to have a copy of `home`, this machine's configuration folder.

    That is assumed if one of the folder's current or former operator keys is among the stolen keys. For example, the
    user may have restored the folder from a backup of the stolen laptop.
    """
    own_keys = {key_fingerprint(home.operator_key_file), *former_operator_keys(home)}
    return not theft.keys.isdisjoint(own_keys)


async def _replace_signer(session: LockOutSession, theft: Theft) -> str:
    """Switches the session to a new admin key, and returns that key's file."""
    home = session.scope.home
    own_key = key_fingerprint(home.operator_key_file)
    # The lock-out in another mesh may have replaced the same stolen key already.
    is_replaced = own_key not in (None, *theft.keys) and not theft.keys.isdisjoint(former_operator_keys(home))
    path = home.operator_key_file if is_replaced else new_key_file(home)
    if key_fingerprint(path) in theft.keys:
        back_up(path)  # an earlier lock-out created this key, and now it is the stolen one
        path.unlink()
    await session.grant_admin(path)
    if not is_replaced and own_key in (None, *theft.keys):
        await session.adopt_new_key()
        path = home.operator_key_file
    _print_progress(session.scope, f"your new admin key is {path}")
    return str(path)


def _own_consoles(home: Home, mesh: str, view: MeshView) -> dict[str, str]:
    """Returns the folder name of each console or workstation node of this machine, by node id.

    These nodes must be locked out too if the thief has a copy of `home`, which contains their private keys.
    """
    hosts = {node.id for node in view.nodes if node.is_host}
    return {node_id: name for node_id, name in local_nodes(home, mesh).items() if node_id not in hosts}


async def _add_next_steps(
    session: LockOutSession, theft: Theft, plan: TheftPlan, report: LockOutReport
) -> None:
    """Fills `report["next_steps"]` with what the operator must still do by hand after locking out a thief.

    Also adds the names of the secrets and alert contacts to the report, because they must be changed.
    """
    scope = session.scope
    home = scope.home
    client = await session.client()
    steps = report["next_steps"]
    steps.append(f"if you haven't yet, {REMOVE_SSH_KEYS}, and then repeat this command")
    steps += await _spec_steps(client)
    query = Query(mesh=client.mesh)
    report["secrets"] = [secret.name for secret in (await client.fetch(SECRETS, query)).typed_rows()]
    report["contacts"] = [contact.name for contact in (await client.fetch(CONTACTS, query)).typed_rows()]
    for name in _names(plan.offline):
        steps.append(f"{name} is offline, and still trusts the thief: run `qd deploy {name}` when it is back")
    for name in _names(plan.exposed):
        steps.append(
            f"{name} stores a stolen key: run `qd forget {name} --stolen` if that is the stolen machine; otherwise "
            f"run `qd rekey {name}` on it, then `qd deploy {name}`"
        )
    if _is_home_stolen(home, theft):
        own_nodes = _running_node_ids(home)
        for name in _names(host for host in plan.hosts if host.id in own_nodes):
            steps.append(
                f"{name} runs on this machine and keeps its node key; if the thief also has {home.state}, run "
                f"`qd forget {name} --stolen`"
            )
    if plan.visitors:
        steps.append(f"let these machines join again, with `qd invite`: {', '.join(_names(plan.visitors))}")
    if report["secrets"]:
        steps.append(
            f"change these secrets, and store them with `qd secrets set`: {', '.join(report['secrets'])}"
        )
    if report["contacts"]:
        steps.append(
            f"change these contacts' URLs, and store them with `qd contacts add`: {', '.join(report['contacts'])}"
        )
    steps += await _other_mesh_steps(scope, theft)
    if report["new_key"] not in (None, str(home.operator_key_file)):
        steps.append(
            f"sign with your new key from now on: add `--operator-key {shlex.quote(str(report['new_key']))}`"
        )
    steps.append(
        "the stolen folder has the backbone key and the mesh's identity key, so the thief can still see node counts, "
        f"relay connections, publish a false status of this mesh, and read meshes that list it in authorized_meshes; {GUIDE}"
    )
    steps.append("check `qd audit` and `qd operators --all` for changes that aren't yours")
    steps.append(f"back up {home.config} again")


async def _spec_steps(client: Client) -> list[str]:
    """Returns advice to review the active spec if a revoked key applied it, and otherwise an empty list.

    Revoking a key doesn't stop the programs that a thief may have added to the spec.
    """
    query = Query(mesh=client.mesh)
    revoked = {key.fingerprint for key in (await client.fetch(OPERATORS, query)).typed_rows() if key.revoked}
    specs = (await client.fetch(SPECS, query)).typed_rows()
    return [
        f"the active spec was applied at {date(spec.at_ms)} by {spec.by}, whose key is revoked; its programs still "
        "run, and its patch windows don't: review it with `qd specs`, then apply it again or restore an earlier one"
        for spec in specs
        if spec.in_force and spec.fingerprint in revoked
    ]


async def _other_mesh_steps(scope: Scope, theft: Theft) -> list[str]:
    """Returns a line of advice, with the revoke command, for each other mesh that a stolen key may access."""
    home = scope.home
    backups = former_operator_keys(home)
    replaced = sorted(theft.keys & backups.keys())
    if replaced:
        # The other meshes accept only the old key, which was in the same folder as their mesh keys.
        key = replaced[0]
        login_scope = scope.with_key(backups[key])
        option = f" --operator-key {shlex.quote(str(backups[key]))}"
    else:
        login_scope = scope
        option = ""
    remaining = await access_in_other_meshes(login_scope, str(scope.mesh), theft.keys)
    return [
        f"a stolen key {access} in mesh {mesh}: run `qd operators revoke {key} --stolen --mesh {mesh}{option}`"
        for key, mesh, access in remaining
    ]


def _names(nodes: Iterable[ListedNode]) -> list[str]:
    return [node.name for node in nodes]


def _print_progress(scope: Scope, line: str) -> None:
    if not scope.json:
        print_text(format_notice(line))


def _print_report(scope: Scope, report: LockOutReport, lines: Iterable[str]) -> None:
    if scope.json:
        print_json(report)
    else:
        print_text("\n".join(map(format_notice, lines)))
    for problem in report["problems"]:
        print_notice(f"incomplete: {problem}")
