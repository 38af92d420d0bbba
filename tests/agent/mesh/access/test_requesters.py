"""Tickets on their way from `qd` through the connected agent to the target host."""

import asyncio
from types import SimpleNamespace

import msgspec
import pytest

from agent.mesh.access.authority import Authority
from agent.mesh.access.guard import Guard
from agent.mesh.access.requesters import Requesters
from agent.protocol.api.logs import SERVICE_LOG
from agent.protocol.ops.operators_file import Operators
from agent.protocol.tickets import LIFETIME_MS, NAMESPACE, Terms, Ticket, requester, with_ticket
from agent.system.runtime.event_log import wall_ms
from discovery import sshsig
from discovery.errors import Refused
from discovery.identity import Identity, id_text
from discovery.links import Login
from discovery.rpc import to_wire
from tests.agent.alerts.virtual_time import virtual_time
from tests.agent.chain.chain_records import folded, line

ENTRY, TARGET, OTHER, ADMIN, OPERATOR, OBSERVER, LOCAL, STRANGER = (
    Identity.from_seed(bytes([number]) * 32) for number in range(1, 9)
)
ROSTER = [line(ADMIN, "ann"), line(OPERATOR, "bob", "operate"), line(OBSERVER, "eve", "observe")]


def ticket(key, via=ENTRY, left_ms=LIFETIME_MS, namespace=NAMESPACE):
    terms = msgspec.json.encode(Terms(id_text(via.id), wall_ms() + left_ms))
    return to_wire(Ticket(terms, sshsig.sign(terms, key, namespace)))


def link(kind, role=None, key=ENTRY):
    login = Login(kind, key.id if kind == "member" else None, key.pub, "", role, key.pub_openssh())
    return SimpleNamespace(login=login, addr=("10.0.0.1", 1))


class Hosts:
    """The connected agent, whose file lists LOCAL, and the target, whose file is empty."""

    def __init__(self, folder):
        state = folded(genesis=ROSTER).state
        (folder / "entry").write_text(line(LOCAL, "root@entry"))
        self.target_file = folder / "target"
        self.target_file.write_text("")
        self.entry = Requesters(ENTRY.id, Authority(Operators(folder / "entry"), lambda: state))
        target = Requesters(TARGET.id, Authority(Operators(self.target_file), lambda: state))
        guard = Guard(TARGET.id, "target", requesters=target)
        self.log = guard.protect(SERVICE_LOG.serve(self._follow))[SERVICE_LOG.name]

    async def _follow(self, link, request):
        while True:
            yield {"line": "private"}
            await asyncio.sleep(3600)

    def forwarded(self, params, name="web", by=ENTRY, to=TARGET):
        requester.set(self.entry.identify(link("home"), params))
        member = SimpleNamespace(id=to.id)
        return with_ticket(by, member, SERVICE_LOG, {"name": name})

    async def read(self, request, caller=None):
        """Returns the first line, or the code of the refusal."""
        try:
            lines = self.log(caller or link("member"), request)
            first = await anext(lines)
        except Refused as error:
            return error.code
        await lines.aclose()
        return first["line"]


@pytest.fixture
def hosts(tmp_path):
    return Hosts(tmp_path)


@pytest.mark.parametrize(
    ("key", "name", "result"),
    [
        (ADMIN, "run:1", "private"),
        (OPERATOR, "web", "private"),
        (OPERATOR, "run:1", "role"),
        (OBSERVER, "web", "role"),
        (LOCAL, "web", "role"),
        (ENTRY, "web", "role"),
        (STRANGER, "web", "role"),
    ],
)
@virtual_time
async def test_log_needs_a_key_with_the_role_on_the_target(hosts, key, name, result):
    assert await hosts.read(hosts.forwarded({"ticket": ticket(key)}, name)) == result


@virtual_time
async def test_ticket_serves_only_its_node_its_purpose_and_its_time(hosts):
    valid = {"ticket": ticket(ADMIN)}
    for request in (
        hosts.forwarded({"ticket": None}),
        hosts.forwarded({"ticket": ticket(ADMIN, left_ms=0)}),
        hosts.forwarded({"ticket": ticket(ADMIN, via=OTHER)}),
        hosts.forwarded({"ticket": ticket(ADMIN, namespace="quarterdeck-op")}),
        hosts.forwarded(valid, by=OTHER),
        hosts.forwarded(valid, to=OTHER),
        {"name": "web", **valid},
        *({"name": "web", "ticket": junk} for junk in (7, [], {}, {"terms": b"\xff", "signature": ""})),
    ):
        assert await hosts.read(request) == "role", request


@virtual_time
async def test_request_gains_nothing_from_an_earlier_ticket_on_its_link(hosts):
    member = link("member")
    assert await hosts.read(hosts.forwarded({"ticket": ticket(ADMIN)}), member) == "private"
    assert await hosts.read({"name": "web", "ticket": None}, member) == "role"


@virtual_time
async def test_other_mesh_needs_its_own_role_and_a_ticket(hosts):
    request = hosts.forwarded({"ticket": ticket(OPERATOR)})
    assert await hosts.read(request, link("mesh", "operate", OTHER)) == "private"
    assert await hosts.read(request, link("mesh", "observe", OTHER)) == "role"
    assert await hosts.read(hosts.forwarded({"ticket": None}), link("mesh", "operate", OTHER)) == "role"


@virtual_time
async def test_forwarded_request_without_a_ticket_only_observes(hosts):
    assert await hosts.read(hosts.forwarded({})) == "role"


@virtual_time
async def test_followed_log_outlasts_its_ticket_but_not_its_key(hosts):
    hosts.target_file.write_text(line(STRANGER, "guest", "operate"))
    await asyncio.sleep(2)
    lines = hosts.log(link("member"), hosts.forwarded({"ticket": ticket(STRANGER)}))
    assert [await anext(lines), await anext(lines)] == [{"line": "private"}] * 2
    hosts.target_file.write_text("")
    with pytest.raises(Refused, match="revoked"):
        async with asyncio.timeout(2):
            await anext(lines)
