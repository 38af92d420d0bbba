"""`--stolen` of `qd forget` and `qd operators revoke`: shows the plan, runs the lock-out, and lists what remains to do."""

import logging
from collections.abc import Collection, Iterable, Sequence
from contextlib import aclosing
from dataclasses import replace
from typing import TypedDict

from agent.mesh.admission.bootstrap import local_nodes
from agent.mesh.admission.key_replacement import (
    configured_operator_key,
    former_operator_keys,
    replace_client_key,
    unset_operator_key,
)
from agent.mesh.admission.rekey import replace_node_key
from agent.protocol.lists.contacts import CONTACTS
from agent.protocol.lists.listing import Query
from agent.protocol.lists.nodes import ListedNode
from agent.protocol.lists.operators import ListedOperator
from agent.system.home import Home
from agent.system.home.own_keys import back_up, key_fingerprint
from agent.system.runtime.event_log import wall_ms
from discovery import versions
from discovery.errors import LocalError, QuarterdeckError, Refused
from tui.cli.common import needs_confirmation, print_json, print_text
from tui.cli.mesh_choice import choose_mesh
from tui.cli.send_op import require_yes
from tui.client import attach
from tui.client.dial.nearby_agents import forget_host
from tui.exit_codes import FAILED, OK, USAGE, Fail, status_of
from tui.keys.known_hosts import KnownHosts
from tui.keys.signers import allowed_roles
from tui.model.user_input.did_you_mean import suggest
from tui.ops import after_theft
from tui.ops.access_change import spread
from tui.ops.after_theft import GUIDE, REMOVE_SSH_KEYS
from tui.ops.lock_out import LockOutSession, new_key_file
from tui.ops.revocation import find_key, key_label
from tui.ops.scope import Scope, format_notice, print_notice, suggest_mesh
from tui.ops.theft_plan import (
    MeshView,
    OwnMachine,
    Theft,
    TheftPlan,
    keeping_earlier_keys,
    keys_stored_on,
    plan_theft,
)
from tui.prompts import ask_text
lazy from tui.ops.prepare.lock_out import lock_out_confirmation, plan_lines

logger = logging.getLogger(__name__)

NO_REPORT = "never reported which operator key it stores, or has changed its report"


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


async def lock_out_key(scope: Scope, key_name: str, keep: Sequence[str], since_ms: int | None) -> int:
    """Runs `qd operators revoke KEY --stolen`, and returns the exit status."""
    command = "operators revoke"
    async with aclosing(await _open_session(scope, command)) as session:
        view = await session.view()
        # A repeated command must not hit the owner's new key, which may have the same name.
        key = find_key(view.keys, key_name, command, may_be_revoked=True)
        keys_to_keep = frozenset(find_key(view.keys, text, command).fingerprint for text in keep)
        if key.fingerprint in keys_to_keep:
            raise Fail(USAGE, f"{command}: {key_name} is the stolen key, so --keep can't keep it")
        theft = Theft(frozenset({key.fingerprint}), {}, keys_to_keep, since_ms)
        return await _lock_out(session, command, theft, view, [])


async def lock_out_hosts(
    scope: Scope, names: Sequence[str], keep: Sequence[str], since_ms: int | None
) -> int:
    """Runs `qd forget HOST --stolen`, and returns the exit status."""
    command = "forget"
    async with aclosing(await _open_session(_scope_for_hosts(scope, names), command, names)) as session:
        view = await session.view()
        hosts = dict(host for name in names for host in _find_hosts(view, name))
        keys_to_keep = frozenset(find_key(view.keys, text, command).fingerprint for text in keep)
        keys: set[str] = set()
        problems = []
        for host_id, name in hosts.items():
            stored, is_certain = keys_stored_on(host_id, view)
            keys |= stored
            if host_id in local_nodes(scope.home, str(session.scope.mesh)):
                # This folder shows which key the node has now, so its report isn't needed.
                keys |= set(filter(None, [key_fingerprint(scope.home.operator_key_file)]))
                continue
            # The keys of a host that is locked out already were revoked first.
            if is_certain or host_id in view.stolen:
                continue
            if needs_confirmation(scope) and not scope.options["dry_run"]:
                keys |= _ask_for_keys(name, view.keys)
            else:
                problems.append(
                    f"{name} {NO_REPORT}; check `qd operators --all`, and run "
                    "`qd operators revoke KEY --stolen` for any key that was on that host"
                )
        theft = Theft(frozenset(keys - keys_to_keep), hosts, keys_to_keep, since_ms)
        return await _lock_out(session, command, theft, view, problems)


def _scope_for_hosts(scope: Scope, names: Collection[str]) -> Scope:
    """Returns a copy of the command's options that selects the mesh of the named hosts."""
    meshes = {host.mesh for host in KnownHosts(scope.home).all() if host.name in names or host.id in names}
    if scope.mesh is None and scope.via is None and len(meshes) == 1:
        return replace(scope, mesh=meshes.pop())
    return choose_mesh(scope)


def _find_hosts(view: MeshView, text: str) -> list[tuple[str, str]]:
    """Returns [(id, name)] for the node with exactly this name or id. If only former nodes match, returns all of those.

    A lock-out is permanent, so prefixes and filters aren't accepted. A name that a new node took over from a stolen one
    is refused too, because the user may only be repeating an earlier command.
    """
    listed = [(node.id, node.name) for node in view.nodes if node.id not in view.stolen]
    members = [(node.id, node.name) for node in view.members]
    former = [*view.forgotten.items(), *((node.id, node.name) for node in view.nodes)]
    matches = [node for node in listed if text in node]
    is_ambiguous = len(matches) > 1
    matches = matches or [node for node in members if text in node]
    stolen = sorted({node for node in former if text in node and node[0] in view.stolen})
    if is_ambiguous or (matches and stolen):
        ids = [*(node_id for node_id, _ in matches), *(f"{node_id} (locked out)" for node_id, _ in stolen)]
        raise Fail(USAGE, f"forget: {text}: several nodes have that name; use an id: {', '.join(ids)}")
    matches = matches or sorted({node for node in former if text in node})
    if not matches:
        similar = suggest(text, {name for _, name in listed})
        hint = (
            f"did you mean {similar}?" if similar else "--stolen needs the full name, as in `qd nodes --all`"
        )
        raise Fail(USAGE, f"forget: {text}: no such node; {hint}")
    return matches


def _ask_for_keys(host: str, keys: Sequence[ListedOperator]) -> set[str]:
    print_notice(f"{host} {NO_REPORT}. These keys have access:")
    for label in dict.fromkeys(key_label(key) for key in keys if not key.revoked):
        print_notice(f"  {label}")
    reply = ask_text(f"which of them were stored on {host}? Enter fingerprints, or `none`", default="none")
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
    """Revokes the stolen keys and removes the thief's nodes, after confirmation, and prints what remains to be done.

    `problems` collects the reasons why the thief may still have access. Returns FAILED if there are any, except in a
    dry run, which only prints the plan.
    """
    scope = session.scope
    mesh = str(scope.mesh)
    if len(scope.home.meshes()) > 1:
        suggest_mesh(mesh)
    machine = OwnMachine(
        await session.signer_keys(),
        stored_nodes=local_nodes(scope.home, mesh),
        running_nodes={entry.id for entry in scope.home.running()},
        is_stolen=_is_home_stolen(scope.home, theft),
    )
    offline = {node.id for node in view.members if not node.is_up and node.id not in theft.hosts}
    view = replace(view, responding=await session.responding(offline))
    if theft.since_ms is not None:
        view = replace(view, stored_ms=await session.stored_times(theft.since_ms))
    theft = keeping_earlier_keys(theft, view)
    plan = plan_theft(theft, view, machine, wall_ms())
    if not plan.hosts:
        problem = f"no host of the mesh that would stay is running; start one, or {GUIDE}"
        if any(node.is_host and node.is_up for node in plan.admitted):
            problem = (
                "the stolen key has admitted every running host since then; if that was you, omit --since"
            )
        raise Fail(FAILED, f"{command}: {problem}: nothing was changed")
    if plan.to_upgrade:
        problems.append(
            "the thief can read gossip until the mesh key is replaced: "
            f"{versions.other_version(*_names(plan.to_upgrade))}, and repeat this command"
        )
    for name in _names(plan.at_risk):
        problems.append(
            f"{name} stores the stolen key, so the thief may have its other keys too; stop its agent, run "
            f"`qd rekey {name}` there, start the agent, run `qd admit {name}`, and repeat this command"
        )

    report = LockOutReport(
        mesh=mesh,
        dry_run=scope.options["dry_run"],
        stolen=sorted(set(theft.hosts.values())),
        new_key=None,
        revoked=[key.fingerprint for key in plan.revoke],
        hosts=[] if plan.to_upgrade else _names(plan.hosts),
        left_out=_names(plan.left_out),
        secrets=[],
        contacts=[],
        next_steps=[],
        problems=problems,
    )
    if report["dry_run"]:
        _print_report(scope, report, [*plan_lines(plan, theft, mesh), "nothing was sent"])
        return OK
    if needs_confirmation(scope):
        require_yes(lock_out_confirmation(command, plan, theft, mesh))

    # Only an upgraded host passes the removals on to the hosts of both versions.
    await session.use_one_of([host for host in plan.hosts if host not in plan.to_upgrade] or plan.hosts)
    try:
        await _run_steps(session, theft, plan, machine, report)
    except OSError as error:
        raise LocalError(f"{error.filename}: {error.strerror}; fix that, and repeat the command") from error
    except QuarterdeckError as error:
        text = f"{error}; the lock-out is incomplete, so repeat the command"
        raise Fail(status_of(error), text) from error
    await _add_next_steps(session, theft, plan, machine, report)
    report["next_steps"] = [format_notice(step) for step in report["next_steps"]]
    _print_report(scope, report, ["still to do:", *(f"  {step}" for step in report["next_steps"])])
    return FAILED if problems else OK


async def _run_steps(
    session: LockOutSession, theft: Theft, plan: TheftPlan, machine: OwnMachine, report: LockOutReport
) -> None:
    """Replaces the keys of this machine, revokes the stolen keys, removes nodes, and replaces the mesh key."""
    scope = session.scope
    if plan.needs_new_key:
        report["new_key"] = await _replace_signer(session, theft)
    if machine.is_stolen and replace_client_key(scope.home):
        await session.aclose()  # a login with the old client key is about to be closed

    report["revoked"] = []

    def on_revoked(key: ListedOperator) -> None:
        report["revoked"].append(key.fingerprint)
        # Only the plan has the name of a key that the mesh doesn't list.
        planned = next((each for each in plan.revoke if each.fingerprint == key.fingerprint), key)
        _print_progress(scope, f"revoked {key_label(planned)}")

    await session.revoke(theft, on_revoked)
    await session.repeat_refused_revocations(theft)
    await session.void_unseen_records(theft)
    removed = await _remove_nodes(session, theft, plan, report)
    own_nodes = local_nodes(scope.home, report["mesh"])
    if machine.is_stolen:
        _rekey_local_nodes(scope.home, [name for node, name in own_nodes.items() if node in removed], report)
    if not plan.to_upgrade:
        await session.replace_mesh_key()
        report["hosts"] = _names(plan.hosts)
        _print_progress(scope, f"gave a new mesh key to {', '.join(report['hosts'])}")


async def _remove_nodes(
    session: LockOutSession, theft: Theft, plan: TheftPlan, report: LockOutReport
) -> set[str]:
    """Removes all nodes that the plan doesn't keep, even those that joined after it was made. Returns their ids.

    If the thief had an admin's key, hosts that turn out not to respond are removed too, and move to `plan.offline`.
    """
    view = await session.view()
    staying = {node.id for node in (*plan.hosts, *plan.others)}
    removed = {node.id for node in view.members if node.id not in staying}
    removed |= theft.hosts.keys() - view.stolen
    stolen = {*theft.hosts, *(node.id for node in plan.exposed)}
    await session.remove(removed, stolen, view.open_invitations)
    KnownHosts(session.scope.home).unlist(removed)
    for host_id in theft.hosts:
        forget_host(session.scope.home, host_id)

    hosts = await spread(await session.client())
    silent_ids = {host.id for host in hosts.lagging.values() if not host.answers}
    silent = [host for host in plan.hosts if host.id in silent_ids]
    for host in silent:
        plan.hosts.remove(host)
    if silent and plan.had_admin_key:
        plan.offline.extend(silent)
        await session.remove({host.id for host in silent})
        hosts = await spread(await session.client())
    hosts.lagging = {node: host for node, host in hosts.lagging.items() if node in staying}
    report["problems"] += hosts.problems
    if hosts.silent:
        print_notice(
            f"{', '.join(hosts.silent)}: no response; learns of the lock-out at the first contact with a host"
        )
    report["left_out"] = _names(plan.left_out)
    if theft.hosts:
        _print_progress(session.scope, f"locked out {', '.join(report['stolen'])}")
    return {*removed, *view.access.removed}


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
    """Returns True if the thief is assumed to have a copy of this machine's Quarterdeck folders.

    That is assumed if a current or former operator key in `home` is among the stolen keys. For example, the user may have
    restored the folders from a backup of the stolen laptop.
    """
    own_keys = {
        key_fingerprint(home.operator_key_file),
        configured_operator_key(home),
        *former_operator_keys(home),
    }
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
    if path == home.operator_key_file and configured_operator_key(home) in theft.keys:
        unset_operator_key(home)
    _print_progress(session.scope, f"your new admin key is {path}")
    return str(path)


async def _add_next_steps(
    session: LockOutSession, theft: Theft, plan: TheftPlan, machine: OwnMachine, report: LockOutReport
) -> None:
    """Adds the operator's remaining manual steps to `report`, including the secrets and contacts to change."""
    scope = session.scope
    client = await session.client()
    report["secrets"] = await after_theft.exposed_secrets(client, theft, plan)
    contacts = await client.fetch(CONTACTS, Query(mesh=client.mesh))
    report["contacts"] = [contact.name for contact in contacts.rows]
    report["next_steps"] += [
        f"if you haven't yet, {REMOVE_SSH_KEYS}, and then repeat this command",
        *await after_theft.spec_steps(client),
        *after_theft.node_steps(scope, plan, machine),
        *after_theft.secret_steps(report["secrets"], report["contacts"]),
        *await after_theft.other_mesh_steps(scope, theft),
        *after_theft.closing_steps(scope, report["new_key"]),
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
