"""Commands that admit hosts to a mesh and manage its key: invite, join, rotate-key."""

from __future__ import annotations

import asyncio
import logging
import shlex
import time
from typing import TYPE_CHECKING

import click

from agent.core.api.admission import (
    ADMISSION,
    GENERATIONS_PER_ROTATION,
    JOIN,
    KEYS,
    KeysResponse,
    MeshPreview,
)
from discovery.errors import LocalError, Refused, RemoteError, Unreachable
from discovery.rpc import Empty, Method, Response
from discovery.wording import counted, some_names, span_text, with_advice
from tui.cli.common import STDIN, print_json, print_text, read_text, run_async, scoped
from tui.cli.help_layout import QdCommand
from tui.cli.mesh_choice import choose_mesh
from tui.cli.send_op import needs_confirmation, print_failure, require_yes, send_op
from tui.exit_codes import FAILED, OK, TIMED_OUT, USAGE, Fail, error_line
from tui.ops.scope import Scope, print_notice, require_mesh

if TYPE_CHECKING:
    from agent.core.api.nodes import AwaySummary
    from agent.mesh.admission.bootstrap import JoinPlan
    from agent.mesh.admission.invitations import Token
    from agent.process.home import Home
    from discovery.links import Link
    from discovery.member import Addr
    from tui.client.client import Client

logger = logging.getLogger(__name__)


DIAL_TIMEOUT_S = 4.0
CALL_TIMEOUT_S = 10.0
CLOCK_WARNING_MS = 30_000
POLL_INTERVAL_S = 0.2
DEAD_RETENTION_MS = 60_000
"""Time for which a dead node stays in the other members' views."""
VIEW_LAG_S = 2.0
"""Maximum delay between two members detecting the same dead node."""
TOKEN_MAX_CHARS = 4096


# --- invite


@click.command(cls=QdCommand)
@scoped("ttl")
def invite(scope: Scope) -> None:
    """Print a single-use token that lets another host join the mesh.

    Give the token to `qd join` on the new host. `qd deploy` does both for you.

    \b
    Example:
      qd invite --ttl 1h
    """
    run_async(_invite(choose_mesh(scope)))


async def _invite(scope: Scope) -> None:
    from agent.mesh.admission.invitations import TTL_MAX_MS, TTL_MIN_MS
    from tui.ops.mesh_keys import pin_first_keys, request_invitation

    ttl_ms = scope.options["ttl"]
    if not TTL_MIN_MS <= ttl_ms <= TTL_MAX_MS:
        raise Fail(USAGE, "invite: a token's lifetime must be from 1 s to 24 h; change --ttl")
    async with await scope.attach() as client:
        require_mesh(client, scope.mesh, "invite")
        invitation = await request_invitation(scope, client, ttl_ms)
    invitation["token"] = await pin_first_keys(scope, invitation["token"])
    if scope.json:
        print_json(invitation)
        return
    print_text(str(invitation["token"]))
    print_notice(
        f"single-use token, valid for {span_text(ttl_ms)}. On the new host, which must be able to reach {client.name} at "
        f"{', '.join(invitation['addrs'])}, run:"
    )
    print_notice("  qd join TOKEN")
    if all(_is_loopback(addr) for addr in invitation["addrs"]):
        print_notice(
            f"{client.name} listens on loopback only, so the token works only on this host; start it "
            "with --bind :: to admit other hosts"
        )


def _is_loopback(addr: str) -> bool:
    from agent.core.settings.option_parsers import host_port
    from agent.process.system.addresses import is_loopback

    return is_loopback(host_port(addr))


# --- join


@click.command(cls=QdCommand)
@click.argument("token", metavar="TOKEN")
@scoped(reach=("home", "json"))
def join(scope: Scope, token: str) -> None:
    """Join a mesh with the TOKEN that `qd invite` printed.

    TOKEN: - reads it from standard input. Afterwards start a node with `qd agent`.

    \b
    Example:
      qd join TOKEN
    """
    from agent.mesh.admission.invitations import decode_token

    if token == STDIN:
        token = read_text(STDIN, TOKEN_MAX_CHARS, "token", "; this is not a token")
    run_async(_join(scope, decode_token(token)))


def join_with_token(scope: Scope, text: str) -> str:
    """Joins the mesh of the invitation token `text`, and returns the mesh's name."""
    from agent.mesh.admission.invitations import decode_token

    token = decode_token(text)
    run_async(_join(scope, token))
    return token.mesh


async def _join(scope: Scope, token: Token) -> None:
    from agent.mesh.admission.bootstrap import has_same_mesh, join_mesh, make_folders
    from agent.mesh.admission.genesis_file import check_first_keys
    from agent.process.home.permissions import fix_permissions

    home = scope.home
    mesh = token.mesh
    expired_for_s = time.time() - token.expires_s
    if expired_for_s > 0:
        print_notice(
            f"by this host's clock the token expired {span_text(expired_for_s * 1000)} ago; trying anyway, as "
            "the inviting host's clock decides"
        )

    link, inviter_addrs = await _connect_to_inviter(token)
    try:
        preview = await _call(link, ADMISSION)
        if preview.mesh != mesh:
            raise RemoteError(
                f"token: issued for mesh {mesh}, but {inviter_addrs[0]} belongs to another mesh"
            )
        _warn_of_clock_skew(preview)
        if has_same_mesh(home, preview) and preview.state != "open":
            logger.debug("mesh %s: already joined, and the invitation is no longer open", mesh)
            _print_already_joined(scope, preview)
            return

        # Prepare the folders first, because the JOIN request uses up the token.
        make_folders(home, mesh)
        for folder in fix_permissions(home):
            print_notice(f"{folder}: was writable by other users; permissions fixed")
        try:
            bundle = await _call(link, JOIN)
        except Unreachable as error:
            raise Unreachable(
                f"token: {error}; it may have been used already: get a new one with `qd invite`",
                maybe_arrived=True,
            ) from error
    finally:
        await link.close()

    try:
        check_first_keys(bundle.genesis, token.first_keys, mesh, preview.node)
        plan = join_mesh(home, mesh, bundle, inviter_addrs)
    except LocalError as error:
        text = with_advice(str(error), "see `qd doctor`")
        raise Fail(
            FAILED, f"{text}; then get a new token with `qd invite`: this one has been used"
        ) from error
    if scope.json:
        print_json(_join_json(home, plan, preview.node))
    else:
        print_text(_join_text(home, plan, preview.node))


async def _connect_to_inviter(token: Token) -> tuple[Link, list[Addr]]:
    """Connects to the agent that issued the token.

    Returns (link, addresses), where the agent's addresses start with the one that responded. Loopback addresses are
    omitted if there are others, because they may lead to the agent only through a temporary ssh tunnel.
    """
    from agent.process.system.addresses import is_loopback
    from discovery.links import dial
    from discovery.member import addr_text

    errors: list[str] = []
    host_key_error: Refused | None = None
    for addr in token.addrs:
        try:
            link = await dial(
                addr,
                identity=token.key(),
                username="join",
                expect_pub=token.host_pub,
                timeout_s=DIAL_TIMEOUT_S,
                timeout_per_step=True,
            )
            addrs = [addr, *(other for other in token.addrs if other != addr)]
            remote_addrs = [each for each in addrs if not is_loopback(each)]
            return link, remote_addrs or addrs
        except Refused as error:
            logger.debug("login with the token was refused: %s", error.code)
            if error.code == "login":
                raise Fail(
                    FAILED,
                    f"token: not known at {addr_text(addr)} (invitation_unknown); get a new one with `qd invite`",
                ) from error
            if error.code != "host_key":
                raise
            # A different host has this address. The inviter may still respond at the next one.
            host_key_error = error
        except (Unreachable, RemoteError) as error:
            logger.debug("connecting to an address of the inviter failed: %s", type(error).__name__)
            errors.append(str(error))
    if host_key_error is not None:
        raise Fail(
            FAILED, f"token: {host_key_error.sentence}; nothing was sent: get a new one with `qd invite`"
        )
    raise Unreachable(f"token: {', '.join(errors)}; check that the node is running and reachable from here")


async def _call(link: Link, method: Method[Empty, Response]) -> Response:
    try:
        return await link.call(method, Empty(), CALL_TIMEOUT_S)
    except Refused as error:
        raise Fail(
            FAILED, with_advice(error.sentence, "get a new token with `qd invite`", error.code)
        ) from error


def _warn_of_clock_skew(preview: MeshPreview) -> None:
    skew_ms = preview.wall_ms - time.time() * 1000
    if abs(skew_ms) > CLOCK_WARNING_MS:
        direction = "ahead of" if skew_ms > 0 else "behind"
        print_notice(
            f"{preview.node}: its clock is {span_text(abs(skew_ms))} {direction} this host's; check time sync on both hosts"
        )


def _print_already_joined(scope: Scope, preview: MeshPreview) -> None:
    """Prints that `qd join` changed nothing, because this machine already has the mesh's keys."""
    if scope.json:
        print_json(
            {
                "mesh": preview.mesh,
                "home": _root(scope.home),
                "config": str(scope.home.config),
                "created": False,
                "made": [],
                "changed": [],
                "by": preview.node,
                "generation": preview.ring[0],
                "operators": {"added": 0, "had": None},
                "seeds": [],
                "operator": None,
            }
        )
    else:
        print_text(
            f"mesh {preview.mesh} is already in {scope.home.config}, "
            f"with the same keys as on {preview.node}; nothing changed"
        )


def _join_json(home: Home, plan: JoinPlan, inviter: str) -> dict[str, object]:
    from discovery.member import addr_text

    return {
        "mesh": plan.mesh,
        "home": _root(home),
        "config": str(home.config),
        "created": plan.created,
        "made": [str(path) for path in plan.new_files],
        "changed": [str(path) for path in plan.changed],
        "by": inviter,
        "generation": plan.generation,
        "operators": {"added": 0, "had": 0},
        "seeds": [addr_text(addr) for addr in plan.seeds],
        "operator": plan.operator_fingerprint,
        "grant": _grant_command(home),
    }


def _grant_command(home: Home) -> str:
    """Returns the shell command that grants this machine's operator key access to the whole mesh."""
    from tui.keys.signers import grant_command

    path = home.operator_key_file
    return grant_command(path.with_name(f"{path.name}.pub").read_text(encoding="utf-8").strip())


def _join_text(home: Home, plan: JoinPlan, inviter: str) -> str:
    """Returns the output of `qd join`: the files that were written, and the next steps."""
    mesh = plan.mesh
    home_option = f" --home {shlex.quote(str(home.root))}" if home.root else ""
    outcome = "joined" if plan.created else "already existed; updated"
    lines = [f"mesh {mesh} {outcome}, invited by {inviter}, in {home.config}"]
    lines += [f"  created {path}" for path in plan.new_files]
    lines += [f"  changed {path}" for path in plan.changed]
    lines.append(
        f"  your key on this machine is {plan.operator_fingerprint}; it can control the nodes on this machine."
    )
    lines.append("  to let it control all nodes of the mesh, run this where you ran `qd invite`:")
    lines.append(f"    {_grant_command(home)}")
    lines += [
        "",
        "start a node here, and list all nodes:",
        f"  qd agent --mesh {mesh}{home_option}    (with --kind console it runs no daemons)",
        f"  qd nodes{home_option}",
    ]
    if not plan.created:
        lines.append("nodes already running here will use the new key within seconds")
    return "\n".join(lines)


def _root(home: Home) -> str | None:
    return str(home.root) if home.root else None


# --- rotate-key


@click.command("rotate-key", cls=QdCommand)
@scoped("retire", "yes", "timeout")
def rotate_key(scope: Scope) -> int:
    """Give all running nodes a new mesh key. The old key expires after --retire.

    A node that is offline during the rotation can rejoin as long as the old key works; later it needs a new
    invitation. To lock out a host that was stolen or copied, use `qd forget HOST --stolen` instead.

    \b
    Example:
      qd rotate-key
    """
    return run_async(_rotate(choose_mesh(scope)))


async def _rotate(scope: Scope) -> int:
    from tui.client.all_nodes import all_nodes
    from tui.ops.mesh_keys import fetch_rotated_key
    from tui.ops.sender import Target

    retire_ms = scope.options["retire"]
    _check_retire(retire_ms)
    loop = asyncio.get_running_loop()
    async with await scope.attach() as client:
        require_mesh(client, scope.mesh, "rotate-key")
        before = await client.ask(KEYS, Empty())
        signer = await scope.signer()
        away = _away_names((await all_nodes(client, client.mesh, away=False))["away"])
        if away:
            print_notice(
                f"away: {away}; they can rejoin within {span_text(retire_ms)}, after which they need a new `qd invite`"
            )
        if needs_confirmation(scope):
            others = sum(row["state"] != "dead" for row in before["members"])
            effect = f"mesh {client.mesh}: {client.name} and {others} other nodes get a new key"
            require_yes("rotate-key", "replace the key?", f"{effect}; signed as {signer.fingerprint}")
        if retire_ms < DEAD_RETENTION_MS:
            before = await _wait_for_dead_to_expire(client, before)

        started_s = loop.time()
        (result,) = await send_op(scope, "rotate_key", [(Target.agent(client), {"retire_ms": retire_ms})])
        after = before
        if result["result"] == "accepted":
            generation = before["generation"] + GENERATIONS_PER_ROTATION
            after = await _wait_for_switch(client, generation, started_s + scope.timeout_s)
            await fetch_rotated_key(scope, client)
        result["took_ms"] = round((loop.time() - started_s) * 1000, 1)

    if scope.json:
        print_json([{**result, "keys": after}])
    failure_status = print_failure("rotate-key", client.name, result)
    return failure_status or _report_rotation(scope, client.mesh, after, before, retire_ms)


async def _wait_for_dead_to_expire(client: Client, keys: KeysResponse) -> KeysResponse:
    """Waits until all members have evicted the dead nodes, and returns the refreshed `keys` response.

    Until its eviction, a dead node can still log in with its node key, and would receive the rotated mesh key. Raises
    Fail if a dead node comes back during the wait.
    """
    dead = {row["id"]: row["name"] for row in keys["members"] if row["state"] == "dead"}
    if not dead:
        return keys
    names = ", ".join(dead.values())
    print_notice(
        f"{names}: stopped less than a minute ago, and could still get the new key; waiting for the minute to pass"
    )
    while dead.keys() & {row["id"] for row in keys["members"]}:
        await asyncio.sleep(POLL_INTERVAL_S)
        keys = await client.ask(KEYS, Empty())
        returned = [row["name"] for row in keys["members"] if row["id"] in dead and row["state"] != "dead"]
        if returned:
            reason = "is back, and would get the new key; stop its agent and run the command again: nothing was sent"
            raise Fail(FAILED, f"{', '.join(returned)}: {reason}")
    await asyncio.sleep(VIEW_LAG_S)
    return keys


def _away_names(summary: AwaySummary) -> str:
    """Returns the names of the offline nodes, which may miss the new key."""
    return some_names((name for name, _ in summary["named"]), total=summary["count"])


def _check_retire(retire_ms: int) -> None:
    from agent.core.ops.op_args import RETIRE_MIN_MS
    from agent.core.quantities import DEADLINE_MAX_MS

    if not RETIRE_MIN_MS <= retire_ms <= DEADLINE_MAX_MS:
        raise Fail(
            USAGE, "rotate-key: the old key's grace period must be from 1 s to 7 days; change --retire"
        )


async def _wait_for_switch(client: Client, generation: int, deadline_s: float) -> KeysResponse:
    """Polls until every online member uses the new key or the deadline passes, and returns the last key state."""
    loop = asyncio.get_running_loop()
    while True:
        keys = await client.ask(KEYS, Empty())
        switched = keys["generation"] >= generation and keys["stage"] != "spreading"
        if (switched and not keys["waiting_for"]) or loop.time() >= deadline_s:
            return keys
        await asyncio.sleep(POLL_INTERVAL_S)


def _report_rotation(
    scope: Scope, mesh: str, keys: KeysResponse, before: KeysResponse, retire_ms: int
) -> int:
    """Prints the result of the rotation. Returns TIMED_OUT if a node still lacks the new key, and otherwise OK."""
    waiting = keys["waiting_for"]
    is_spreading = keys["generation"] < before["generation"] + GENERATIONS_PER_ROTATION
    if is_spreading or waiting:
        reasons = {row["name"]: row["reason"] for row in keys["members"]}
        labels = [f"{name} ({reasons[name]})" if reasons.get(name) else name for name in waiting]
        names = ", ".join(labels) or "the node that distributes it"
        if is_spreading:
            progress = "all nodes still use the old one, and switch automatically once it arrives"
        else:
            progress = "all other nodes already use it"
        text = f"mesh {mesh}: the new key has not reached {names} yet; {progress}"
        click.echo(error_line(text, TIMED_OUT, "rotate-key"), err=True)
        return TIMED_OUT
    if not scope.json:
        count = sum(row["state"] not in ("dead", "leaving") for row in keys["members"]) + 1
        print_text(
            f"mesh {mesh}: key rotated, generation {keys['generation']}; "
            f"{counted(count, 'node')} {'uses' if count == 1 else 'use'} it, "
            f"the old one still works for {span_text(retire_ms)}"
        )
    return OK
