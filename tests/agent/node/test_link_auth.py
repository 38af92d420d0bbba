"""Operators' links: opened by what a key may, and ended as soon as that is taken."""

import asyncio
import time
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from agent.chain.admin.admin_state import AdminState, Revocation, parse_grant
from agent.chain.hlc import BEGINNING
from agent.mesh.access.authority import Authority
from agent.mesh.admission.key_replacement import replace_client_key
from agent.mesh.network.ssh_join import SshJoin, derive_login_key
from agent.node.link_auth import LinkAuth
from agent.protocol.ops.operators_file import Operators
from agent.protocol.rights import ANYBODY, FORWARDERS, JOIN, KNOCK, READERS
from agent.system.home import Home, write_private
from agent.system.runtime.tasks import Tasks
from discovery.errors import Refused
from discovery.identity import Identity
from discovery.links import Link, dial
from discovery.links.listener import _user_present
from discovery.sshkey import blob_of, fingerprint, strings
from discovery.topic import Topic
from tests.agent.protocol.ops.operator_keys import SK_KEY
from tests.discovery.links.loopback_links import linked, listening
from tests.raw_rpc import raw, raw_stream
from tests.refusals import refusal_code
from tests.waiting import async_wait_until

KEY = Identity.from_seed(b"o" * 32)
KEY_ID = KEY.id
PRINT = fingerprint(blob_of(KEY.pub_openssh()))


class World:
    """A node as its logins see it."""

    def __init__(self, folder: Path) -> None:
        self.home = Home.open(folder)
        self.home.config.mkdir(parents=True)
        self.state = AdminState()
        self.reported: list[Any] = []
        self.counts: list[int | None] = []
        """Number of logins in each event; None for a single one."""
        events = SimpleNamespace(emit=self._emit)
        me: Any = SimpleNamespace(home=self.home, mesh="alpha", events=events, identity=KEY, id=KEY_ID)
        self.known: set[int] = set()
        ring: Any = SimpleNamespace(secrets=lambda: [b"new key".ljust(32), b"old key".ljust(32)])
        self.members: dict[int, Any] = {}
        nobody: Any = SimpleNamespace(ssh_hellos=Topic(), members=self.members, admits_key=lambda *_: False)
        self.mesh_role: str | None = None
        """Role of the key as the identity of another mesh."""
        meshes = SimpleNamespace(role_of=lambda *_: self.mesh_role)
        off_backbone = SimpleNamespace(connections=None)
        self.accepted: list[Link] = []
        """The node's ends of the links."""
        self.logins = LinkAuth(
            me,
            swim=nobody,
            connections=nobody,
            federation=SimpleNamespace(
                knows=self.known.__contains__, authorized_meshes=meshes, backbone=off_backbone
            ),  # type: ignore[arg-type]
            authority=Authority(Operators(self.home.operators_file), self._now),
            invitations=nobody,
            ssh_join=SshJoin(me, nobody, ring, nobody, nobody, Tasks("links")),
            access=SimpleNamespace(require_undisputed=lambda: None),  # type: ignore[arg-type]
        )

    def _emit(self, kind: str, **fields: Any) -> None:
        self.reported.append(fields.get("key"))
        self.counts.append(fields.get("count"))

    def on_link(self, link: Link) -> None:
        self.accepted.append(link)
        self.logins.on_link(link)

    def _now(self) -> AdminState:
        return self.state

    def file(self, text: str) -> None:
        self.home.operators_file.write_text(text)
        self.home.operators_file.chmod(0o600)

    def roster(self, options: str) -> None:
        self.state = AdminState(roster={PRINT: parse_grant(f"{options} {KEY.pub_openssh('ops2')}")[0]})

    def revoke(self) -> None:
        self.state = AdminState(cuts={PRINT: Revocation(PRINT, BEGINNING, "ops1", None, BEGINNING)})


@pytest.fixture
def world(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> World:
    monkeypatch.setattr("agent.node.link_auth.REAUTHORIZE_EVERY_S", 0.02)
    return World(tmp_path)


@asynccontextmanager
async def logged_in(world: World, username: str = "op") -> AsyncIterator[tuple[Link, Callable[[], Any]]]:
    """An operator's link, and how to log in again."""
    async with listening(authorise=world.logins.authorise, on_link=world.on_link) as (_, addr):

        async def again() -> Link:
            return await dial(addr, identity=[_key()], username=username, expect_pub=None)

        link = await again()
        yield link, again
        await link.close()


def _key() -> Any:
    from discovery.links.ssh_channel import to_asyncssh_key

    return to_asyncssh_key(KEY)


OBSERVE, ADMIN = 'environment="QD_ROLE=observe"', 'environment="QD_ROLE=admin"'


@pytest.mark.parametrize(
    ("change", "announced", "code"),
    [
        (lambda world: world.revoke(), "revoked", "revoked"),
        (lambda world: world.roster(f'{ADMIN},expiry-time="20200101Z"'), "key_expired", "key_expired"),
        (lambda world: world.roster(f'{ADMIN},from="10.9.9.9"'), "from_address", "from_address"),
        (lambda world: setattr(world, "state", AdminState()), "unknown_key", "login"),
        (lambda world: world.roster(OBSERVE), "role", None),
    ],
    ids=["revoked", "expired", "elsewhere", "gone", "less"],
)
def test_link_ends_as_soon_as_its_key_may_no_longer_what_it_might(
    world: World, change: Callable[[World], None], announced: str, code: str | None
) -> None:
    async def run() -> None:
        world.roster(ADMIN)
        async with logged_in(world) as (link, again):
            items: Any = link.stream(raw_stream("seconds"), None)
            assert await anext(items) == 0
            change(world)
            with pytest.raises(Refused) as taken:
                async with asyncio.timeout(60):
                    async for _ in items:
                        pass
            assert taken.value.code == announced
            await asyncio.wait_for(link.wait_closed(), 60)
            if code is None:
                await (await again()).close()
                return
            with pytest.raises(Refused) as why:
                await again()
            assert why.value.code == code

    asyncio.run(run())


@pytest.mark.parametrize("role", [None, "observe"])
def test_link_of_another_mesh_ends_when_its_role_is_removed_or_lowered(
    world: World, role: str | None
) -> None:
    async def run() -> None:
        world.mesh_role = "operate"
        async with logged_in(world, "mesh") as (link, _):
            await asyncio.sleep(1)
            assert await link.call(raw("echo"), 1) == 1
            world.mesh_role = role
            await asyncio.wait_for(link.wait_closed(), 1)

    asyncio.run(run())


def test_link_whose_own_request_ends_its_access_stays_until_the_response(world: World) -> None:
    async def run() -> None:
        world.roster(ADMIN)
        async with logged_in(world) as (link, _):
            assert await link.call(raw("echo"), 1) == 1
            request = world.accepted[0].access_request = asyncio.create_task(asyncio.sleep(3))
            world.roster(OBSERVE)
            await asyncio.wait_for(link.wait_closed(), 60)
            assert request.done()

    asyncio.run(run())


def test_link_stays_while_its_key_may(world: World) -> None:
    async def run() -> None:
        world.file(f"{ADMIN} {KEY.pub_openssh()} ops2\n")
        async with logged_in(world) as (link, _):
            world.file(f"# the same\n{ADMIN} {KEY.pub_openssh()} ops2\n")
            until = time.monotonic() + 0.2
            while time.monotonic() < until:
                assert await link.call(raw("echo"), 1) == 1
                await asyncio.sleep(0.01)

    asyncio.run(run())


@pytest.mark.parametrize(("options", "enters"), [("no-touch-required", True), ("no-pty", False)])
def test_token_that_nobody_touched_enters_where_its_line_says_so(
    world: World, options: str, enters: bool
) -> None:
    blob = strings(b"sk-ssh-ed25519@openssh.com", KEY.pub, b"ssh:")
    from discovery.links import key_line

    world.file(f"{options} {key_line(blob)} robot\n")
    login = world.logins.authorise(key_line(blob), "op", ("127.0.0.1", 1))
    assert login is not None
    signature = strings(b"sk-ssh-ed25519@openssh.com", b"x" * 64) + bytes([0]) + bytes(4)
    assert _user_present(login, blob, signature) is enters


def test_only_nodes_that_gossip_does_not_report_soon_are_reported_as_refused(
    world: World, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("agent.node.link_auth.INTRODUCED_WITHIN_S", 1.0)
    member, stranger = (Identity.from_seed(letter * 32) for letter in (b"m", b"s"))

    async def run() -> None:
        async with listening(authorise=world.logins.authorise, on_refused=world.logins.on_refused) as (
            _,
            addr,
        ):
            for key in (member, stranger, KEY):
                with pytest.raises(Refused, match="login"):
                    await dial(addr, identity=key, username="member", expect_pub=None)
            world.known.add(member.id)
            await async_wait_until(
                lambda: fingerprint(blob_of(stranger.pub_openssh())) in world.reported, timeout_s=20
            )
        await world.logins.close()

    asyncio.run(run())
    assert fingerprint(blob_of(member.pub_openssh())) not in world.reported, "its turn came first"


def test_backbone_login_on_node_outside_that_pool_is_routine_but_other_logins_of_its_key_are_reported(
    world: World, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("agent.node.link_auth.INTRODUCED_WITHIN_S", 0.0)
    publisher = Identity.from_seed(b"p" * 32)
    world.reported.clear()

    async def run() -> None:
        logins = world.logins
        async with listening(authorise=logins.authorise, on_refused=logins.on_refused) as (_, addr):
            with pytest.raises(Refused, match="login"):
                await dial(addr, identity=publisher, username="backbone", expect_pub=None)
            await async_wait_until(lambda: logins.routine_refusals["login"] == 1)
            assert world.reported == []

            with pytest.raises(Refused, match="login"):
                await dial(addr, identity=publisher, username="op", expect_pub=None)
            await async_wait_until(lambda: world.reported)
        await logins.close()

    asyncio.run(run())
    assert world.reported == [fingerprint(blob_of(publisher.pub_openssh()))]
    assert world.logins.routine_refusals["login"] == 1


def test_repeated_refusals_are_counted_in_one_event(world: World, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("agent.node.link_auth.REPEATS_COUNTED_FOR_S", 0.05)

    async def run() -> None:
        world.counts.clear()
        for port in range(100):
            world.logins.on_refused("login", ("10.0.0.7", 40_000 + port), PRINT)
        world.logins.on_refused("login", ("10.0.0.8", 40_000), PRINT)
        assert world.counts == [None, None]
        async with asyncio.timeout(60):
            while len(world.counts) < 3:  # noqa: ASYNC110 (the end of the period is no event)
                await asyncio.sleep(0.01)
        await asyncio.sleep(0.12)
        assert world.counts == [None, None, 99], "a period without refusals is not reported"
        world.logins.on_refused("login", ("10.0.0.7", 50_000), PRINT)
        assert world.counts[3:] == [None], "a later one is reported at once"
        await world.logins.close()

    asyncio.run(run())


@pytest.mark.parametrize(
    ("secret", "mesh", "enters"),
    [
        (b"new key", "alpha", True),
        (b"old key", "alpha", True),
        (b"gone key", "alpha", False),
        (b"new key", "beta", False),
    ],
)
def test_who_holds_a_key_of_the_mesh_may_introduce_a_node_and_no_more(
    tmp_path: Path, secret: bytes, mesh: str, enters: bool
) -> None:
    key = derive_login_key(secret.ljust(32), mesh)
    login = World(tmp_path / "home").logins.authorise(key.pub_openssh(), "knock", ("10.0.0.9", 50_000))
    assert (login is not None) is enters
    if login is not None:
        assert login.kind == KNOCK and login.node is None
        assert KNOCK not in ANYBODY | FORWARDERS | READERS | {JOIN}


PEER = ("192.0.2.7", 50_000)


def test_link_of_the_client_key_ends_when_that_key_is_replaced_or_deleted(world: World) -> None:
    async def run() -> None:
        async with logged_in(world, "home") as (link, _):
            replace_client_key(world.home)
            await asyncio.wait_for(link.wait_closed(), 1)

    write_private(world.home.client_key_file, KEY.to_openssh())
    asyncio.run(run())
    write_private(world.home.client_key_file, KEY.to_openssh())
    assert world.logins.authorise(KEY.pub_openssh(), "home", PEER) is not None
    world.home.client_key_file.unlink()
    for key in (KEY.pub_openssh(), SK_KEY):
        assert world.logins.authorise(key, "home", PEER) is None


def test_key_that_only_shares_a_members_id_or_has_no_invitation_is_refused(world: World) -> None:
    world.members[KEY_ID] = SimpleNamespace(id=KEY_ID, record=SimpleNamespace(pub=bytes(32)))
    for username in ("member", "join"):
        assert world.logins.authorise(KEY.pub_openssh(), username, PEER) is None


def test_login_carries_the_limits_of_its_line_and_append_gets_no_console(world: World) -> None:
    world.file(f'environment="QD_ROLE=append",verify-required,no-touch-required,no-pty {SK_KEY}\n')
    login = world.logins.authorise(SK_KEY, "op", PEER)
    assert (login.need_verified, login.without) == (True, {"pty"})
    assert refusal_code(world.logins.start_ssh_session, SimpleNamespace(login=login)) == "role"


def test_link_of_a_member_that_was_removed_after_its_login_is_closed(world: World) -> None:
    async def run() -> None:
        async with linked() as (dialled, accepted, _):
            world.logins.on_link(accepted)
            await asyncio.wait_for(dialled.wait_closed(), 60)

    asyncio.run(run())
