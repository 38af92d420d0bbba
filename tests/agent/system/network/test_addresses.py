"""Advertised addresses: those of this host, and none of the networks inside it."""

from ipaddress import ip_address
from pathlib import Path

import pytest

from agent.system.network import addresses
from agent.system.network.addresses import advertised_addresses, local_address


def interfaces(monkeypatch: pytest.MonkeyPatch, **found: tuple[str, ...]) -> None:
    """Makes these the host's interfaces (`_` is `-`), each with its addresses."""
    named = [
        (name.replace("_", "-"), ip_address(a.partition("%")[0]))
        for name, several in found.items()
        for a in several
    ]
    monkeypatch.setattr(addresses, "interface_addresses", lambda: named)


@pytest.mark.parametrize(
    "name", ["br-lan", "br-ex", "br0", "bridge0", "br-guest", "docker-lan", "br-4f1e2d3c"]
)
def test_bridge_that_may_be_the_lan_is_advertised(monkeypatch: pytest.MonkeyPatch, name: str) -> None:
    interfaces(monkeypatch, lo=("127.0.0.1",), **{name.replace("-", "_"): ("10.0.0.5",)})
    assert advertised_addresses("0.0.0.0", 7420) == [("10.0.0.5", 7420)]


@pytest.mark.parametrize(
    "name",
    ["docker0", "br-4f1e2d3c4b5a", "docker_gwbridge", "podman0", "cni-podman0", "cni0", "virbr0", "lxdbr0"],
)
def test_bridge_of_a_container_engine_is_not_advertised(monkeypatch: pytest.MonkeyPatch, name: str) -> None:
    monkeypatch.setattr(addresses, "interface_addresses", lambda: [(name, ip_address("172.17.0.1"))])
    assert advertised_addresses("::", 7420) == [("127.0.0.1", 7420)]


@pytest.mark.parametrize(
    ("bind", "expected"),
    [
        ("::", ["10.0.0.5", "fd00::5"]),
        ("0.0.0.0", ["10.0.0.5"]),
        ("192.0.2.9", ["192.0.2.9"]),
        ("::ffff:192.0.2.9", ["192.0.2.9"]),
    ],
)
def test_node_advertises_the_addresses_it_listens_on(
    monkeypatch: pytest.MonkeyPatch, bind: str, expected: list[str]
) -> None:
    interfaces(monkeypatch, lo=("127.0.0.1", "::1"), eth0=("fe80::5%eth0", "fd00::5", "10.0.0.5"))
    assert [host for host, _ in advertised_addresses(bind, 7420)] == expected


def test_temporary_ipv6_address_is_not_advertised(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    rows = (
        "fd000000000000000000000000000005 02 40 00 80     eth0",
        "fd000000000000000000000000000006 02 40 00 01     eth0",
        "fd000000000000000000000000000007 02 40 00 20     eth0",
    )
    (tmp_path / "if_inet6").write_text("\n".join(rows) + "\n")
    monkeypatch.setattr(addresses, "INTERFACES_IPV6", tmp_path / "if_inet6")
    interfaces(monkeypatch, eth0=("fd00::6", "fd00::5", "fd00::7"))
    assert advertised_addresses("::", 7420) == [("fd00::5", 7420)]


@pytest.mark.parametrize(
    ("bind", "expected"), [("::", "127.0.0.1"), ("0.0.0.0", "127.0.0.1"), ("::1", "::1")]
)
def test_client_of_this_host_reaches_a_node_where_it_listens(bind: str, expected: str) -> None:
    assert local_address(bind, 7420) == (expected, 7420)


def test_name_of_the_host_is_advertised_as_its_outside_address(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(addresses, "resolve", lambda _: [("127.0.1.1", 0), ("10.0.0.5", 0)])
    assert advertised_addresses("::", 7420, ("web1",)) == [("10.0.0.5", 7420)]


def test_invalid_host_name_gives_no_address() -> None:
    assert addresses.resolve(("db..lan", 7420)) == []
