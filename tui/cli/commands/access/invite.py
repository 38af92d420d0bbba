"""`qd invite` and `qd join`: admit a host with a single-use token."""

import logging
import shlex
import time

import click
import msgspec

from agent.protocol.api.access import WireRecord
from agent.protocol.api.admission import (
    ADMISSION,
    JOIN,
    JOINED_ACCESS,
    JoinBundle,
    JoinRequest,
    MeshPreview,
    PageRequest,
)
from discovery.errors import LocalError, Refused, RemoteError, Unreachable
from discovery.rpc import Empty, Method
from discovery.wording import span_text, with_advice
from tui.cli.common import STDIN, print_json, print_text, read_text, run_async, scoped
from tui.cli.help_layout import QdCommand
from tui.cli.mesh_choice import choose_mesh
from tui.exit_codes import FAILED, USAGE, Fail
from tui.ops.scope import Scope, print_notice, require_mesh
lazy from agent.chain.admin.access_record import signed_record
lazy from agent.chain.admin.access_set import RECORDS_MAX
lazy from agent.mesh.admission.bootstrap import (
    JoinPlan,
    bundled_access,
    has_same_mesh,
    join_mesh,
    make_folders,
    store_joined_key,
)
lazy from agent.mesh.admission.genesis_file import check_first_keys
lazy from agent.mesh.admission.invitation_token import TTL_MAX_MS, TTL_MIN_MS, Token, decode_token
lazy from agent.protocol.settings.option_parsers import host_port
lazy from agent.system.home import Home
lazy from agent.system.home.permissions import fix_permissions
lazy from agent.system.network.addresses import is_loopback
lazy from discovery.identity import Identity
lazy from discovery.links import Link, dial
lazy from discovery.member import Addr, addr_text
lazy from tui.keys.signers import grant_command
lazy from tui.ops.mesh_keys import issue_invitation

logger = logging.getLogger(__name__)

DIAL_TIMEOUT_S = 4.0
CALL_TIMEOUT_S = 10.0
CLOCK_WARNING_MS = 30_000
TOKEN_MAX_CHARS = 4096


# --- invite


@click.command(cls=QdCommand)
@click.option(
    "--no-secrets",
    is_flag=True,
    help="Give the host only the contacts, the ping tokens, and the secrets of checks and daemons that name it. It "
    "keeps no copies of other hosts' logs, reports or snapshots.",
)
@scoped("ttl")
def invite(scope: Scope, no_secrets: bool) -> None:
    """Print a single-use token that lets another host join the mesh.

    Give the token to `qd join` on the new host. With ssh access, use `qd deploy` instead.

    \b
    Example:
      qd invite --ttl 1h
    """
    run_async(_invite(choose_mesh(scope), secrets=not no_secrets))


async def _invite(scope: Scope, *, secrets: bool) -> None:
    ttl_ms = scope.options["ttl"]
    if not TTL_MIN_MS <= ttl_ms <= TTL_MAX_MS:
        raise Fail(USAGE, "invite: a token's lifetime must be from 1 s to 24 h; change --ttl")
    async with await scope.attach() as client:
        require_mesh(client, scope.mesh, "invite")
        invitation = await issue_invitation(scope, client, ttl_ms, secrets=secrets)
    if scope.json:
        print_json(invitation)
        return
    print_text(str(invitation["token"]))
    print_notice(
        f"single-use token, valid for {span_text(ttl_ms)}. On the new host, which must be able to reach {client.name} at "
        f"{', '.join(invitation['addrs'])}, run:"
    )
    print_notice("  qd join TOKEN")
    if all(is_loopback(host_port(addr)) for addr in invitation["addrs"]):
        print_notice(
            f"{client.name} listens on loopback only, so the token works only on this host; start it "
            "with --bind :: to admit other hosts"
        )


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
    if token == STDIN:
        token = read_text(STDIN, TOKEN_MAX_CHARS, "token", "; this is not a token")
    join_with_token(scope, token)


def join_with_token(scope: Scope, text: str) -> str:
    """Joins the mesh of the invitation token `text`, and returns the mesh's name."""
    token = decode_token(text)
    run_async(_join(scope, token))
    return token.mesh


async def _join(scope: Scope, token: Token) -> None:
    home = scope.home
    mesh = token.mesh
    node_key = Identity.generate()
    expired_for_s = time.time() - token.expires_s
    if expired_for_s > 0:
        print_notice(
            f"by this host's clock the token expired {span_text(expired_for_s * 1000)} ago; trying anyway, as "
            "the inviting host's clock decides"
        )

    link, inviter_addrs = await _connect_to_inviter(token)
    try:
        preview = await _call(link, ADMISSION, Empty())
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
            bundle = await _redeem(link, token, preview, node_key.pub)
        except Unreachable as error:
            raise Unreachable(
                f"token: {error}; it may have been used already: get a new one with `qd invite`",
                maybe_arrived=True,
            ) from error
    finally:
        await link.close()

    try:
        _check_bundle(bundle, token, preview)
        store_joined_key(home, mesh, node_key)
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


async def _redeem(link: Link, token: Token, preview: MeshPreview, node_pub: bytes) -> JoinBundle:
    """Redeems the invitation token to admit the key `node_pub`. Returns the mesh's keys and signed access records."""
    fields = {"invitation": preview.invitation, "pub": node_pub}
    record = signed_record(token.key(), "join", token.mesh, fields, preview.wall_ms)
    bundle = await _call(link, JOIN, JoinRequest(record.message, record.signature))
    records: list[WireRecord] = []
    while len(records) <= RECORDS_MAX:
        page = await _call(link, JOINED_ACCESS, PageRequest(len(records)))
        if not page.records:
            break
        records += page.records
    return msgspec.structs.replace(bundle, access=records)


def _check_bundle(bundle: JoinBundle, token: Token, preview: MeshPreview) -> None:
    """Raises Refused if the inviting host adds an initial operator or omits a revocation, compared with the token."""
    check_first_keys(bundle.genesis, token.first_keys, token.mesh, preview.node)
    state = bundled_access(token.mesh, bundle).state
    invitation = state.invitations.get(preview.invitation)
    is_genuine = invitation is not None and invitation.record_id == token.record_id
    if invitation is None or not is_genuine or not state.cuts.keys() >= set(invitation.args.revoked):
        raise Refused(
            "unverified",
            f"{preview.node}: its access records don't match the token, so nothing was stored; get a token from "
            "another host with `qd invite --via HOST`",
        )


async def _connect_to_inviter(token: Token) -> tuple[Link, list[Addr]]:
    """Connects to the agent that issued the token.

    Returns (link, addresses), where the agent's addresses start with the one that responded. Loopback addresses are
    omitted if there are others, because they may lead to the agent only through a temporary ssh tunnel.
    """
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


async def _call[Request, Response](
    link: Link, method: Method[Request, Response], request: Request
) -> Response:
    try:
        return await link.call(method, request, CALL_TIMEOUT_S)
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
    lines += [
        f"  your key on this machine is {plan.operator_fingerprint}; it can control the nodes on this machine.",
        "  to let it control all nodes of the mesh, run this where you ran `qd invite`:",
        f"    {_grant_command(home)}",
        "",
        "start a node here, and list all nodes:",
        f"  qd agent --mesh {mesh}{home_option}    (with --kind console it runs no daemons)",
        f"  qd nodes{home_option}",
    ]
    if not plan.created:
        lines.append("if a node here was removed or waits for admission, restart its agent")
    return "\n".join(lines)


def _root(home: Home) -> str | None:
    return str(home.root) if home.root else None
