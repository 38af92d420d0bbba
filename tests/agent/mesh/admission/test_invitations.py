"""The agent's side of an invitation: it admits one node key, while the invitation and its author are valid."""

import asyncio
import time
from collections import Counter
from collections.abc import Iterable
from types import SimpleNamespace
from typing import Any

import msgspec
import pytest

from agent.chain.admin.access_record import AccessRecord, signed_record
from agent.chain.admin.access_set import AccessSet, Merge, Offer
from agent.mesh.admission.invitations import OPEN_MAX, Invitations
from agent.mesh.admission.keyring import Ring, start_rotation, switch_ring
from agent.protocol.api.access import RECORDS_PER_CALL
from agent.protocol.api.admission import JoinBundle
from agent.system.runtime.event_log import wall_ms
from discovery.errors import Refused
from discovery.identity import Identity
from discovery.sshkey import fingerprint, pub_fingerprint
from tests.refusals import refusal_code

ANN, BOB = Identity.generate(), Identity.generate()
NODE = "0" * 16
FROM = ("192.0.2.7", 50_000)
BUNDLE = {"ring": b"r", "identity": b"i", "backbone": None, "seeds": [], "genesis": "", "access": []}


class Caller:
    """A connection that is logged in with `key`."""

    def __init__(self, key: Identity) -> None:
        self.login = SimpleNamespace(pub=key.pub, key_line=key.pub_openssh())
        self.addr = FROM


class Inviter:
    """An agent of a mesh with the admins ann and bob. Its writes take a moment."""

    def __init__(self) -> None:
        genesis = "".join(f'environment="QD_ROLE=admin" {key.pub_openssh("ops")}\n' for key in (ANN, BOB))
        self.access = AccessSet("alpha", genesis)
        self.ring = Ring(mesh="alpha", generation=0, primary=bytes(32))
        self.events: Counter[str] = Counter()
        self.own = self
        self.invitations = self.start(NODE)

    def start(self, node: str) -> Invitations:
        return Invitations(
            node=node,
            store=self,
            addrs=lambda: [("192.0.2.1", 7420)],
            bundles=self,
            require_admin=self.require_admin,
            emit=lambda kind, **fields: self.events.update([kind]),
        )

    async def add(self, records: Iterable[AccessRecord], offer: Offer | None = None) -> Merge:
        merge = self.access.merged(records, offer)
        self.access = merge.access
        await asyncio.sleep(0.01)
        return merge

    def bundle(self) -> JoinBundle:
        return JoinBundle(**BUNDLE)

    def require_admin(self, key: bytes) -> None:
        if not self.access.is_admin(fingerprint(key), wall_ms()):
            raise Refused("role", "no admin")

    def sign(self, key: Identity, verb: str, **args: object) -> None:
        self.access = self.access.merged([signed_record(key, verb, "alpha", args, wall_ms())]).access

    def invite(self, ttl_ms: int = 600_000) -> Identity:
        """Returns the key of a new invitation by bob."""
        key = Identity.generate()
        self.sign(BOB, "invite", ttl_ms=ttl_ms, pub=key.pub, generation=self.ring.generation)
        return key

    async def call(self, method: str, caller: Caller, **params: object) -> Any:
        return await self.invitations.methods()[method](caller, params)

    async def redeem(self, caller: Caller, key: Identity, signed_ms: int | None = None) -> Any:
        (op_id,) = (each.op_id for each in self.access.state.invitations.values() if each.pub == key.pub)
        fields = {"invitation": op_id, "pub": Identity.generate().pub}
        record = signed_record(key, "join", "alpha", fields, signed_ms or wall_ms())
        return await self.call("join", caller, message=record.message, signature=record.signature)

    def join(self, key: Identity, signed_ms: int | None = None) -> Any:
        return asyncio.run(self.redeem(Caller(key), key, signed_ms))


@pytest.fixture
def inviter() -> Inviter:
    return Inviter()


def test_invitation_works_once_and_says_when_and_where_it_was_used(inviter: Inviter) -> None:
    key = inviter.invite()
    assert inviter.join(key) == BUNDLE
    time.sleep(181)
    assert inviter.invitations.admits_key(key.pub, FROM), "its holder is told the reason"
    with pytest.raises(Refused, match=r"used 3 min ago from 192\.0\.2\.7"):
        inviter.join(key)
    assert inviter.events == {"admission.joined": 1, "admission.refused": 1}
    assert inviter.invitations.counters == {"invitation_used": 1}

    inviter.invitations = inviter.start(NODE)
    assert refusal_code(inviter.join, key) == "invitation_used"


def test_two_hosts_that_wait_for_the_disk_do_not_both_join(inviter: Inviter) -> None:
    key = inviter.invite()

    async def join_twice() -> list[Any]:
        return await asyncio.gather(*(inviter.redeem(Caller(key), key) for _ in "ab"), return_exceptions=True)

    bundle, refusal = asyncio.run(join_twice())
    assert (bundle, refusal.code) == (BUNDLE, "invitation_used")


def test_invitation_expires_by_the_agents_clock_whatever_the_date_of_the_join(inviter: Inviter) -> None:
    issued_ms = wall_ms()
    first, second = inviter.invite(60_000), inviter.invite(60_000)
    time.sleep(59)
    assert inviter.join(first) == BUNDLE
    time.sleep(2)
    assert refusal_code(inviter.join, second, issued_ms) == "invitation_expired"


def test_unknown_key_and_invitation_of_another_node_do_not_log_in(inviter: Inviter) -> None:
    key = inviter.invite()
    other = inviter.start("1" * 16)
    for pub in (key.pub, *(bytes([number]) * 32 for number in range(49))):
        assert not other.admits_key(pub, FROM)
    assert other.counters == {"invitation_unknown": 50}
    assert inviter.events["admission.refused"] == 10, "at most ten events a minute"


def test_join_with_the_record_of_another_invitation_is_refused(inviter: Inviter) -> None:
    own, other = inviter.invite(), inviter.invite()
    assert refusal_code(lambda: asyncio.run(inviter.redeem(Caller(own), other))) == "malformed"


@pytest.mark.parametrize("is_during_write", [False, True])
def test_invitation_of_a_revoked_admin_gives_no_keys(inviter: Inviter, is_during_write: bool) -> None:
    key = inviter.invite()

    async def scenario() -> None:
        joining = asyncio.create_task(inviter.redeem(Caller(key), key))
        if is_during_write:
            await asyncio.sleep(0)
        inviter.sign(ANN, "revoke_operator", fingerprint=pub_fingerprint(BOB.pub))
        await joining

    assert refusal_code(asyncio.run, scenario()) == "invitation_withdrawn"


def test_invitation_ends_with_the_mesh_key_of_its_issue(inviter: Inviter) -> None:
    first, second = inviter.invite(), inviter.invite()
    inviter.ring = switch_ring(start_rotation(inviter.ring, bytes([7]) * 32, 60_000))
    assert inviter.join(first) == BUNDLE
    inviter.ring = msgspec.structs.replace(inviter.ring, old=())
    assert refusal_code(inviter.join, second) == "invitation_withdrawn"
    assert inviter.join(inviter.invite()) == BUNDLE


def test_only_so_many_invitations_are_open(inviter: Inviter) -> None:
    keys = [inviter.invite() for _ in range(OPEN_MAX)]
    assert refusal_code(asyncio.run, inviter.call("inviter", Caller(ANN))) == "too_many_invitations"
    inviter.join(keys[0])
    assert asyncio.run(inviter.call("inviter", Caller(ANN)))["open"] == OPEN_MAX - 1


@pytest.mark.slow
def test_only_the_connection_that_has_joined_reads_the_records_page_by_page(inviter: Inviter) -> None:
    *_, key = (inviter.invite() for _ in range(RECORDS_PER_CALL))
    caller = Caller(key)
    asyncio.run(inviter.redeem(caller, key))

    pages = [asyncio.run(inviter.call("joined_access", caller, start=at)) for at in (0, RECORDS_PER_CALL)]

    assert [AccessRecord(*each) for page in pages for each in page["records"]] == inviter.access.records
    assert refusal_code(asyncio.run, inviter.call("joined_access", Caller(key), start=0)) == "login"


def test_keys_for_a_deployment_need_an_admin_of_the_mesh(inviter: Inviter) -> None:
    assert asyncio.run(inviter.call("join_keys", Caller(ANN))) == BUNDLE
    assert refusal_code(asyncio.run, inviter.call("join_keys", Caller(Identity.generate()))) == "role"
