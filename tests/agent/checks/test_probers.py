"""Tests of the hosts that a check belongs to."""

from __future__ import annotations

import pytest

from agent.checks.probers import Host, Owners, Roster, Target
from agent.spec.spec_file import CheckSpec

WEB, DB = Host(id=1, name="web", addresses=("10.0.0.1",)), Host(id=2, name="db", addresses=("10.0.0.2",))


@pytest.mark.parametrize(
    ("address", "on", "owners"),
    [
        ("10.0.0.2", "node=web", [DB]),
        ("192.0.2.1", "node=web", []),
        ("127.0.0.1", "node=web", [WEB]),
        ("127.0.0.1", "kind=compute", []),
        ("127.0.0.1", "", []),
    ],
)
def test_loopback_belongs_to_a_host_that_alone_may_probe_it(
    address: str, on: str, owners: list[Host]
) -> None:
    target = Target.of(CheckSpec(name="shop", url=f"tcp://{address}:80", on=on))
    assert Owners(Roster([WEB, DB]), {}).of(target) == tuple(host.key for host in owners)
