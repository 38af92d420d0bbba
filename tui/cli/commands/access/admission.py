"""Commands that admit hosts to a mesh and manage its key: invite, join, rotate-key."""

from __future__ import annotations

import asyncio
import shlex
import time
from collections.abc import Sequence
from typing import TYPE_CHECKING

import click

from agent.core.api.admission import ADMISSION, JOIN, KEYS, KeysResponse, MeshPreview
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
    from agent.core.api.admission import MeshPreview
    from agent.core.api.nodes import AwaySummary
    from agent.mesh.admission.bootstrap import JoinPlan
    from agent.mesh.admission.invitations import Token
    from agent.process.home import Home
    from discovery.links import Link
    from discovery.member import Addr
    from tui.client.client import Client

DIAL_TIMEOUT_S = 4.0
CALL_TIMEOUT_S = 10.0
CLOCK_WARNING_MS = 30_000
POLL_EVERY_S = 0.2
DEAD_SHOWN_MS = 60_000
"""Members keep a dead node in view for this long."""
VIEWS_DIFFER_S = 2.0
"""One member may notice a death this much later than another."""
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
    from tui.ops.mesh_keys import ask_token, pin_first_keys

    ttl_ms = scope.options["ttl"]
    if not TTL_MIN_MS <= ttl_ms <= TTL_MAX_MS:
        raise Fail(USAGE, "invite: a token's lifetime must be from 1 s to 24 h; change --ttl")
    async with await scope.attach() as client:
        require_mesh(client, scope.mesh, "invite")
        given = await ask_token(scope, client, ttl_ms)
    given["token"] = await pin_first_keys(scope, given["token"])
    if scope.json:
        print_json(given)
        return
    print_text(str(given["token"]))
    print_notice(
        f"single-use token, valid for {span_text(ttl_ms)}. On the new host, which must be able to reach {client.name} at "
        f"{', '.join(given['addrs'])}, run:"
    )
    print_notice("  qd join TOKEN")
    if all(_loopback(addr) for addr in given["addrs"]):
        print_notice(
            f"{client.name} listens on loopback only, so the token works only on this host; start it "
            "with --bind :: to admit other hosts"
        )


def _loopback(addr: str) -> bool:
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

    if token == "-":
        token = read_text(STDIN, TOKEN_MAX_CHARS, "token", "; this is not a token")
    run_async(_join(scope, decode_token(token)))


def join_with(scope: Scope, text: str) -> str:
    """Joins the mesh of a token that a person has pasted, and returns the mesh's name."""
    from agent.mesh.admission.invitations import decode_token

    token = decode_token(text)
    run_async(_join(scope, token))
    return token.mesh


async def _join(scope: Scope, token: Token) -> None:
    from agent.mesh.admission.bootstrap import has_same_mesh, join_mesh, make_folders
    from agent.mesh.admission.genesis_file import check_first_keys
    from agent.process.home.permissions import fix_permissions

    home, mesh = scope.home, token.mesh
    late_s = time.time() - token.expires_s
    if late_s > 0:
        print_notice(
            f"by this host's clock the token expired {span_text(late_s * 1000)} ago; trying anyway, as "
            "the inviting host's clock decides"
        )
    link, met = await _knock(token)
    try:
        preview = await _call(link, ADMISSION)
        if preview.mesh != mesh:
            raise RemoteError(f"token: issued for mesh {mesh}, but {met[0]} belongs to another mesh")
        _tell_clock(preview)
        same = has_same_mesh(home, preview)
        if same and preview.state != "open":
            _tell_same(scope, preview)
            return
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
        joining = join_mesh(home, mesh, bundle, met)
    except LocalError as error:
        text = with_advice(str(error), "see `qd doctor`")
        raise Fail(
            FAILED, f"{text}; then get a new token with `qd invite`: this one has been used"
        ) from error
    if scope.json:
        print_json(_joined(home, joining, preview.node))
    else:
        print_text(_joining_text(home, joining, preview.node))


async def _knock(token: Token) -> tuple[Link, list[Addr]]:
    """Connects to the agent that issued the token. Returns the connection and the agent's addresses, first the one
    that answered. A loopback address is dropped if there are others: `qd deploy` of 0.3.0 makes this one call through
    its own ssh."""
    from agent.process.system.addresses import is_loopback
    from discovery.links import dial
    from discovery.member import addr_text

    missed: list[str] = []
    other: Refused | None = None
    for addr in token.addrs:
        try:
            link = await dial(
                addr,
                identity=token.key(),
                username="join",
                expect_pub=token.host_pub,
                timeout_s=DIAL_TIMEOUT_S,
                by_steps=True,
            )
            places = [addr, *(a for a in token.addrs if a != addr)]
            return link, [a for a in places if not is_loopback(a)] or places
        except Refused as error:
            if error.code == "login":
                raise Fail(
                    FAILED,
                    f"token: not known at {addr_text(addr)} (invitation_unknown); get a new one with `qd invite`",
                ) from error
            if error.code != "host_key":
                raise
            other = error
        except (Unreachable, RemoteError) as error:
            missed.append(str(error))
    if other is not None:
        raise Fail(FAILED, f"token: {other.sentence}; nothing was sent: get a new one with `qd invite`")
    raise Unreachable(f"token: {', '.join(missed)}; check that the node is running and reachable from here")


async def _call(link: Link, method: Method[Empty, Response]) -> Response:
    try:
        return await link.call(method, Empty(), CALL_TIMEOUT_S)
    except Refused as error:
        raise Fail(
            FAILED, with_advice(error.sentence, "get a new token with `qd invite`", error.code)
        ) from error


def _tell_clock(preview: MeshPreview) -> None:
    off_ms = preview.wall_ms - time.time() * 1000
    if abs(off_ms) > CLOCK_WARNING_MS:
        way = "ahead of" if off_ms > 0 else "behind"
        print_notice(
            f"{preview.node}: its clock is {span_text(abs(off_ms))} {way} this host's; check time sync on both hosts"
        )


def _tell_same(scope: Scope, preview: MeshPreview) -> None:
    """Says that this home had joined before: using a token twice changes nothing."""
    if scope.json:
        print_json(
            {"mesh": preview.mesh, "home": _root(scope.home), "config": str(scope.home.config)}
            | {"created": False, "made": [], "changed": [], "by": preview.node}
            | {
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


def _joined(home: Home, joining: JoinPlan, by: str) -> dict[str, object]:
    from discovery.member import addr_text

    return {
        "mesh": joining.mesh,
        "home": _root(home),
        "config": str(home.config),
        "created": joining.created,
        "made": [str(path) for path in joining.made],
        "changed": [str(path) for path in joining.changed],
        "by": by,
        "generation": joining.generation,
        "operators": {"added": 0, "had": 0},
        "seeds": [addr_text(addr) for addr in joining.seeds],
        "operator": joining.operator_fingerprint,
        "grant": _grant(home),
    }


def _grant(home: Home) -> str:
    """Returns the command that gives this home's operator access to the whole mesh."""
    from tui.keys.signers import grant_command

    path = home.operator_key_file
    return grant_command(path.with_name(f"{path.name}.pub").read_text(encoding="utf-8").strip())


def _joining_text(home: Home, joining: JoinPlan, by: str) -> str:
    """Describes what was received and the next steps."""
    mesh = joining.mesh
    here = f" --home {shlex.quote(str(home.root))}" if home.root else ""
    done = "joined" if joining.created else "already existed; updated"
    lines = [f"mesh {mesh} {done}, invited by {by}, in {home.config}"]
    lines += [f"  created {path}" for path in joining.made]
    lines += [f"  changed {path}" for path in joining.changed]
    lines.append(
        f"  your key on this machine is {joining.operator_fingerprint}; it can control the nodes on this machine."
    )
    lines.append("  to let it control all nodes of the mesh, run this where you ran `qd invite`:")
    lines.append(f"    {_grant(home)}")
    lines += [
        "",
        "start a node here, and list all nodes:",
        f"  qd agent --mesh {mesh}{here}    (with --kind console it runs no daemons)",
        f"  qd nodes{here}",
    ]
    if not joining.created:
        lines.append("nodes already running here will use the new key within seconds")
    return "\n".join(lines)


def _root(home: Home) -> str | None:
    return str(home.root) if home.root else None


# --- rotate-key


@click.command("rotate-key", cls=QdCommand)
@scoped("retire", "yes", "timeout")
def rotate_key(scope: Scope) -> int:
    """Give the mesh a new key. Every running node gets it, then the old key stops working after --retire.

    A node that is offline during the rotation can rejoin as long as the old key works; later it needs a new
    invitation. To lock out a host that was stolen or copied, use `qd forget HOST --stolen` instead.

    \b
    Example:
      qd rotate-key
    """
    return run_async(_rotate(choose_mesh(scope)))


async def _rotate(scope: Scope) -> int:
    from tui.client.all_nodes import all_nodes
    from tui.ops.mesh_keys import take_new_key
    from tui.ops.sender import Target

    retire_ms = scope.options["retire"]
    _check_retire(retire_ms)
    loop = asyncio.get_running_loop()
    async with await scope.attach() as client:
        require_mesh(client, scope.mesh, "rotate-key")
        before = await client.ask(KEYS, Empty())
        signer = await scope.signer()
        away_summary = (await all_nodes(client, client.mesh, away=False)).get("away")
        if away := _away(away_summary, before["away"]):
            print_notice(
                f"away: {away}; they can rejoin within {span_text(retire_ms)}, after which they need a new `qd invite`"
            )
        if needs_confirmation(scope):
            others = sum(row["state"] != "dead" for row in before["members"])
            effect = f"mesh {client.mesh}: {client.name} and {others} other nodes get a new key"
            require_yes("rotate-key", "replace the key?", f"{effect}; signed as {signer.fingerprint}")
        if retire_ms < DEAD_SHOWN_MS:
            before = await _without_the_dead(client, before)
        began = loop.time()
        (result,) = await send_op(scope, "rotate_key", [(Target.agent(client), {"retire_ms": retire_ms})])
        after = before
        if result["result"] == "accepted":
            after = await _wait_switched(client, before["generation"] + 2, began + scope.timeout_s)
            await take_new_key(scope, client)
        result["took_ms"] = round((loop.time() - began) * 1000, 1)
    if scope.json:
        print_json([{**result, "keys": after}])
    failed = print_failure("rotate-key", client.name, result)
    return failed or _tell_rotated(scope, client.mesh, after, before, retire_ms)


async def _without_the_dead(client: Client, keys: KeysResponse) -> KeysResponse:
    """Waits until no member has a dead node in view any more, and returns the state of the keys. A node in view is
    still let in by its own key, and would be given the new mesh key. Raises Fail if one comes back."""
    dead = {row["id"]: row["name"] for row in keys["members"] if row["state"] == "dead"}
    if not dead:
        return keys
    names = ", ".join(dead.values())
    print_notice(
        f"{names}: stopped less than a minute ago, and could still get the new key; waiting for the minute to pass"
    )
    while dead.keys() & {row["id"] for row in keys["members"]}:
        await asyncio.sleep(POLL_EVERY_S)
        keys = await client.ask(KEYS, Empty())
        if back := [row["name"] for row in keys["members"] if row["id"] in dead and row["state"] != "dead"]:
            why = "is back, and would get the new key; stop its agent and run the command again: nothing was sent"
            raise Fail(FAILED, f"{', '.join(back)}: {why}")
    await asyncio.sleep(VIEWS_DIFFER_S)
    return keys


def _away(away_summary: AwaySummary | None, dead: Sequence[str]) -> str:
    """Names the nodes that can miss the new key. An agent of an older build only names those that were present a
    minute ago."""
    if not isinstance(away_summary, dict):
        return ", ".join(dead)
    return some_names((str(name) for name, _ in away_summary["named"]), total=away_summary["count"])


def _check_retire(retire_ms: int) -> None:
    from agent.core.ops.message import RETIRE_MIN_MS
    from agent.core.quantities import DEADLINE_MAX_MS

    if not RETIRE_MIN_MS <= retire_ms <= DEADLINE_MAX_MS:
        raise Fail(
            USAGE, "rotate-key: the old key's grace period must be from 1 s to 7 days; change --retire"
        )


async def _wait_switched(client: Client, generation: int, until: float) -> KeysResponse:
    """Returns the state of the keys when every present member uses the new one, or when the time is over."""
    loop = asyncio.get_running_loop()
    while True:
        keys = await client.ask(KEYS, Empty())
        switched = keys["generation"] >= generation and keys["stage"] != "spreading"
        if (switched and not keys["waiting_for"]) or loop.time() >= until:
            return keys
        await asyncio.sleep(POLL_EVERY_S)


def _tell_rotated(scope: Scope, mesh: str, keys: KeysResponse, before: KeysResponse, retire_ms: int) -> int:
    waiting = keys["waiting_for"]
    spreading = keys["generation"] < before["generation"] + 2
    if spreading or waiting:
        reasons = {row["name"]: row["reason"] for row in keys["members"]}
        names = (
            ", ".join(f"{n} ({reasons[n]})" if reasons.get(n) else n for n in waiting)
            or "the node that distributes it"
        )
        where = (
            "all nodes still use the old one, and switch automatically once it arrives"
            if spreading
            else "all other nodes already use it"
        )
        text = f"mesh {mesh}: the new key has not reached {names} yet; {where}"
        click.echo(error_line(text, TIMED_OUT, "rotate-key"), err=True)
        return TIMED_OUT
    if not scope.json:
        count = sum(row["state"] not in ("dead", "leaving") for row in keys["members"]) + 1
        print_text(
            f"mesh {mesh}: key rotated, generation {keys['generation']}; "
            f"{counted(count, 'node')} use{'s' * (count == 1)} it, "
            f"the old one still works for {span_text(retire_ms)}"
        )
    return OK
