"""Which nodes get the values of secrets and contacts, and when they delete them."""

import asyncio
from types import SimpleNamespace
from unittest.mock import Mock

import pytest

from agent.chain.admin.admin_state import AdminState, LockOut
from agent.chain.admin.secrets import Secret
from agent.programs.secret_sync import RETRY_BACKOFF_S, SecretSync
from agent.secrets.envelope import digest_of, seal
from agent.secrets.secret_store import SecretStore
from discovery.identity import id_text
from discovery.versions import LEVEL
from tests.agent.chain.chain_records import NODES
from tests.refusals import refusal_code

ENVELOPE = seal(b"hunter2", NODES[0].pub)
SECRET = Secret(digest_of(ENVELOPE), "ops1", 1, ())
STATE = AdminState(secrets={"db": SECRET})
LOCK_OUT = LockOut("op", frozenset(), generation=2)


class Host:
    """A node that is also its own member and fanout. Its store accepts values whatever its record says."""

    def __init__(self, folder, identity):
        self.id = identity.id
        self.record = Mock(kind="compute", max_role="admin", level=LEVEL, is_host=True, pub=identity.pub)
        self.record.name = "web"
        self.link = SimpleNamespace(login=SimpleNamespace(node=self.id))
        self.store = SecretStore(folder, identity, holder=True)
        self.peers = []
        self.is_reachable = True
        context = Mock(id=self.id, folder=SimpleNamespace(secrets=self.store))
        self.announce = context.topics.secrets_changed.publish
        self.sync = SecretSync(context, self)

    def live_members(self):
        return self.peers

    async def call_all(self, members, method, request, timeout_s, needs):
        given = []
        for member in members:
            if member.is_reachable:
                params = request(member) if callable(request) else request
                given.append((member, await member.sync.methods()[method.name](self.link, params)))
        return SimpleNamespace(received=given)


@pytest.fixture
def hosts(tmp_path):
    holder = Host(tmp_path / "holder", NODES[0])
    other = Host(tmp_path / "other", NODES[1])
    holder.peers.append(other)
    other.peers.append(holder)
    holder.sync.admin_changed(STATE)
    holder.store.put(ENVELOPE)
    return holder, other


@pytest.mark.parametrize("limit", [{"kind": "console"}, {"max_role": "operate"}])
def test_console_or_limited_host_gets_no_value_asked_or_unasked(hosts, limit):
    holder, other = hosts
    other.record.configure_mock(**limit)
    assert asyncio.run(holder.sync.spread(SECRET.sha256))
    assert not other.store.has(SECRET)
    assert (
        refusal_code(holder.sync.methods()["secret_values"], other.link, {"digests": [SECRET.sha256]})
        == "max_role"
    )


@pytest.mark.parametrize(
    ("lock_out", "level", "code"),
    [(None, LEVEL - 1, None), (LOCK_OUT, LEVEL, None), (LOCK_OUT, LEVEL - 1, "old_build")],
)
def test_host_of_another_version_gets_no_value_after_a_removal(hosts, lock_out, level, code):
    holder, other = hosts
    other.record.level = level
    holder.sync.admin_changed(AdminState(secrets=STATE.secrets, lock_out=lock_out))
    asyncio.run(holder.sync.spread(SECRET.sha256))
    assert other.store.has(SECRET) == (code is None)
    assert holder.sync.excluded_hosts() == (["web"] if code else [])
    assert (
        refusal_code(holder.sync.methods()["secret_values"], other.link, {"digests": [SECRET.sha256]}) == code
    )


def test_caller_that_is_no_live_member_gets_no_value(hosts):
    holder, other = hosts
    other.link.login.node = 7
    assert (
        refusal_code(holder.sync.methods()["secret_values"], other.link, {"digests": [SECRET.sha256]})
        == "max_role"
    )


def test_value_counts_as_spread_once_another_host_has_it_on_disk(hosts, tmp_path):
    holder, other = hosts
    other.is_reachable = False
    assert not asyncio.run(holder.sync.spread(SECRET.sha256))
    other.is_reachable = True
    (tmp_path / "other").touch()
    assert refusal_code(holder.sync.spread, SECRET.sha256) == "disk"
    (tmp_path / "other").unlink()
    assert asyncio.run(holder.sync.spread(SECRET.sha256))
    assert other.store.value(SECRET) == b"hunter2"
    other.announce.assert_called()


def test_lacking_value_is_requested_until_its_holder_is_back(hosts):
    holder, other = hosts

    async def scenario():
        running = asyncio.create_task(other.sync.run())
        await asyncio.sleep(1)
        holder.is_reachable = False
        other.sync.admin_changed(STATE)
        await asyncio.sleep(300)
        assert other.announce.call_count == 1
        holder.is_reachable = True
        await asyncio.sleep(RETRY_BACKOFF_S.maximum + 1)
        running.cancel()

    asyncio.run(scenario())
    assert (other.store.secret("db"), other.announce.call_count) == (b"hunter2", 2)


def test_locked_out_host_deletes_its_secrets_and_contacts(hosts, tmp_path):
    holder, _ = hosts
    stolen = frozenset({id_text(holder.id)})
    holder.sync.admin_changed(AdminState(secrets={"db": SECRET}, contacts={"phone": SECRET}, stolen=stolen))
    assert list((tmp_path / "holder").iterdir()) == []
