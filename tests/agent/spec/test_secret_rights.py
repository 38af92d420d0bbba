"""Which secrets a member may hold, and where daemons with secrets may run."""

import random

import pytest

from agent.chain.admin.membership import Membership
from agent.spec.placement import NO_NODE, Candidate, plan
from agent.spec.secret_rights import loss_lines, permitted_secrets, skip_lines
from agent.spec.spec_file import CheckSpec, DaemonSpec, FleetSpec
from agent.spec.unschedulable import NodeAvailability, unschedulable
from discovery.identity import id_text, node_id

PUB = bytes(range(32))
RENTED = Candidate(node_id(PUB), "rented", "compute", {"role": "db"}, lacks_secrets=True)
WEB = Candidate(1, "web", "compute")
NAMES = ("db", "api", "ping", "unused")


def daemon(on="", **fields):
    return DaemonSpec(name="shop", command=["true"], on=on, secrets={"DB": "db"}, **fields)


def check(on=""):
    return CheckSpec(name="api", url="https://shop.test", on=on, secrets={"X-Key": "api"})


@pytest.mark.parametrize(
    ("on", "is_named"),
    [
        ("node=rented", True),
        ("node=web,rented", True),
        (f"node={id_text(RENTED.id)}", True),
        ("kind:compute node=rented", True),
        ("", False),
        ("all", False),
        ("kind=compute", False),
        ("tag.role=db", False),
        ("node=rent*", False),
        ("node=rented-2", False),
        ("node:rented", False),
        ("kind:compute !node=rented", False),
    ],
)
def test_host_without_the_right_holds_ping_tokens_and_what_names_it(on, is_named):
    spec = FleetSpec(daemon=[daemon(on)], check=[check(on), CheckSpec(name="backup", token="ping")])
    expected = {"ping", "db", "api"} if is_named else {"ping"}
    assert permitted_secrets(spec, NAMES, Membership(PUB, "rented", secrets=False)) == expected
    assert permitted_secrets(spec, NAMES, Membership(PUB, "rented", secrets=True)) == set(NAMES)


def test_daemon_is_placed_only_where_its_secrets_may_be():
    rng = random.Random(1)
    for _ in range(100):
        pubs = {f"h{number}": bytes([number]) * 32 for number in range(4)}
        members = [Membership(pub, name, secrets=rng.random() < 0.5) for name, pub in pubs.items()]
        hosts = [
            Candidate(
                node_id(each.pub),
                each.name,
                "compute",
                runs=frozenset({"shop"}),
                lacks_secrets=not each.secrets,
            )
            for each in members
        ]
        on = rng.choice(["", "node=h*", "node=h0,h1", "kind=compute"])
        shape = rng.choice([{"all": True}, {"count": 1}, {"count": 3}])
        plain = DaemonSpec(name="plain", command=["true"], on=on, all=True)
        spec = FleetSpec(daemon=[daemon(on, **shape), plain])
        placed = plan(spec, NO_NODE, hosts).placed
        holders = {node_id(each.pub) for each in members if permitted_secrets(spec, ["db"], each)}
        able = holders.intersection(placed["plain"])
        assert len(placed["plain"]) == (2 if on == "node=h0,h1" else 4)
        assert set(placed["shop"]) <= able
        assert len(placed["shop"]) == min(len(able), shape.get("count", 4))


def test_skipped_host_is_named_and_is_missed_only_if_no_host_is_left():
    spec = FleetSpec(daemon=[daemon(all=True)], check=[check("node=web")])
    (line,) = skip_lines(spec, [WEB, RENTED])
    assert line.startswith("daemon shop: skips hosts that may not hold its secrets: rented;")

    def missing(*hosts):
        view = [NodeAvailability(h.id, h.name, h.kind, lacks_secrets=h.lacks_secrets) for h in hosts]
        return [each.obstacle for each in unschedulable(spec, plan(spec, NO_NODE, hosts), view)]

    assert missing(WEB, RENTED) == []
    assert missing(RENTED) == ["rented may not hold its secrets"]


def test_loss_of_the_right_names_the_checks_and_the_secrets_left_with_one_copy():
    spec = FleetSpec(daemon=[daemon("node=rented")], check=[check(), CheckSpec(name="backup", token="ping")])
    skipped, copies = loss_lines(spec, NAMES, [WEB, RENTED], {RENTED.id})
    assert skipped.startswith("check api: skips hosts that may not hold its secrets: rented")
    assert copies == "secrets left with one copy, on web: api, unused"
    assert (
        loss_lines(spec, NAMES, [RENTED], {RENTED.id})[-1]
        == "secrets that no host holds afterwards: api, unused"
    )
    assert loss_lines(FleetSpec(), NAMES, [WEB, Candidate(2, "db", "compute"), RENTED], {RENTED.id}) == []
