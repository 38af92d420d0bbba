"""Tests of the hosts that a check belongs to."""

from collections.abc import Mapping

import pytest

from agent.checks.probers import Host, Owners, Roster, Target
from agent.checks.reports import HostView
from agent.spec.spec_file import CheckSpec

WEB, DB = Host(id=1, name="web", addresses=("10.0.0.1",)), Host(id=2, name="db", addresses=("10.0.0.2",))


@pytest.mark.parametrize(
    ("address", "on", "owners"),
    [
        ("10.0.0.2", "node=web", [DB]),
        ("192.0.2.1", "node=web", []),
        ("127.0.0.1", "node=web", [WEB]),
        ("127.0.0.1", "kind=compute", [WEB, DB]),
        ("127.0.0.1", "", []),
    ],
)
def test_loopback_belongs_to_the_hosts_that_on_selects(address: str, on: str, owners: list[Host]) -> None:
    target = Target.of(CheckSpec(name="shop", url=f"tcp://{address}:80", on=on))
    assert Owners(Roster([WEB, DB]), {}).of(target) == tuple(host.key for host in owners)


@pytest.mark.parametrize("count", [1, 3])
def test_read_only_hosts_do_not_displace_the_last_host_that_can_ping(count: int) -> None:
    read_only = [Host(id=number, name=f"n{number}", is_read_only=True) for number in range(2, 12)]
    for name in "abcdefgh":
        target = Target.of(CheckSpec(name=name, url="ping://192.0.2.1", on="all", count=count))
        probers = Roster([WEB, *read_only]).probers(target, {})
        assert WEB.key in probers
        assert len(probers) == len(Roster(read_only).probers(target, {})) == count


def test_host_probes_only_if_it_may_hold_the_secrets_of_the_check() -> None:
    rented = [Host(id=number, name=f"n{number}", lacks_secrets=True) for number in range(3, 200)]
    roster = Roster([WEB, *rented])

    def probers(url: str, on: str = "", views: Mapping[str, HostView] = {}) -> set[str]:
        check = CheckSpec(name="shop", url=url, on=on, secrets={"Authorization": "token"})
        return set(roster.probers(Target.of(check), views))

    assert probers("https://1.1.1.1") == {WEB.key}
    assert probers("https://1.1.1.1", "node=web,n3") == {WEB.key, rented[0].key}
    # `web` has no route to this address, and would report a false failure.
    assert not probers(
        "https://10.9.0.5", views={host.key: HostView(interfaces=("10.9.0.1/24",)) for host in rented}
    )
