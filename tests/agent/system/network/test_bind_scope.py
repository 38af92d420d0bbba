"""The interface or network of `bind`: its addresses, and whom a node may talk to."""

from ipaddress import ip_address

import pytest

from agent.protocol.settings import option_parsers as parse
from agent.system.network import addresses
from agent.system.network.bind_scope import BindScope, own_addrs
from tui.deploy.bind_check import bind_problem

HOST = [
    ("lo", "127.0.0.1"),
    ("eth0", "192.0.2.7"),
    ("wg0", "100.64.0.7"),
    ("wg0:1", "10.8.0.7"),
    ("wg0", "fe80::7"),
]


@pytest.mark.parametrize(
    ("name", "hosts"),
    [("wg0", ["100.64.0.7", "10.8.0.7"]), ("100.64.0.0/10", ["100.64.0.7"]), ("wg1", ["127.0.0.1"])],
)
def test_scope_advertises_its_own_addresses(
    monkeypatch: pytest.MonkeyPatch, name: str, hosts: list[str]
) -> None:
    monkeypatch.setattr(addresses, "interface_addresses", lambda: [(n, ip_address(a)) for n, a in HOST])
    assert own_addrs(BindScope(name), "127.0.0.1", 7420, ()) == [(host, 7420) for host in hosts]


@pytest.mark.parametrize("name", ["lo", "127.0.0.0/8"])
def test_scope_has_no_source_for_a_host_outside(name: str) -> None:
    scope = BindScope.of(name)
    assert scope is not None
    assert [scope.source_for(host) for host in ("127.0.0.9", "192.0.2.1", "web-1")] == [
        "127.0.0.1",
        None,
        None,
    ]


@pytest.mark.parametrize("bind", ["::", "", "127.0.0.1", "fd00::1", "localhost"])
def test_address_or_host_name_is_no_scope(bind: str) -> None:
    assert BindScope.of(bind) is None


def test_deploy_takes_only_a_bind_that_the_host_has() -> None:
    assert [bind_problem(bind) for bind in ("lo", "127.0.0.0/8", "::", "127.0.0.1")] == [""] * 4
    assert bind_problem("233.252.0.0/24").startswith("--bind 233.252.0.0/24: the host has no address there")


def test_network_is_parsed_as_people_copy_it() -> None:
    assert [parse.bind(text) for text in ("10.8.0.2/24", "10.8.0.2/32")] == ["10.8.0.0/24", "10.8.0.2"]
    for text in ("10.8.0.0/33", "wg0/24", "wg 0", "web:7420"):
        with pytest.raises(ValueError, match="write it as wg0"):
            parse.bind(text)
