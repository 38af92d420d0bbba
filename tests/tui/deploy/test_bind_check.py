"""Tests that `qd deploy --bind` is refused where the host has no such address."""

from ipaddress import ip_address

import pytest

from agent.system.network import bind_scope
from tui.deploy import bind_check


@pytest.fixture(autouse=True)
def addresses(monkeypatch: pytest.MonkeyPatch) -> None:
    own = [("lo", ip_address("127.0.0.1")), ("eth0", ip_address("192.0.2.1"))]
    for module in (bind_check, bind_scope):
        monkeypatch.setattr(module, "stable_addresses", lambda: own)
    monkeypatch.setattr(bind_scope, "is_interface", lambda name: name in ("eth0", "wg0"))
    monkeypatch.setattr(bind_check, "is_own", lambda address: address == "192.0.2.1")


@pytest.mark.parametrize("bind", ["::", "eth0", "192.0.2.1", "192.0.2.0/24"])
def test_own_address_passes(bind: str) -> None:
    assert bind_check.bind_problem(bind) == ""


@pytest.mark.parametrize("bind", ["wg0", "192.0.2.2", "198.51.100.0/24"])
def test_missing_address_names_the_alternatives(bind: str) -> None:
    assert bind_check.bind_problem(bind).startswith(
        f"--bind {bind}: the host has no address there, only eth0 (192.0.2.1);"
    )
