"""Fixtures for the tests on real hosts. Each file has a network of its own, so that files can run at the same time."""

import os
from collections.abc import Iterator

import pytest

from tests.hosts.nspawn_hosts import HostNetwork
from tests.hosts.operator_machine import Operator
from tests.needs import HOSTS_PACKAGES, need


@pytest.fixture(scope="module")
def network(tmp_path_factory: pytest.TempPathFactory) -> Iterator[HostNetwork]:
    """Returns a network without hosts. Skips the test, with the reason, if hosts can't be made."""
    need(*HOSTS_PACKAGES, "ssh", "ssh-keygen", "ip", "micromamba", root=True)
    with HostNetwork(tmp_path_factory.mktemp("hosts")) as found:
        yield found


@pytest.fixture(scope="module")
def operator(network: HostNetwork, tmp_path_factory: pytest.TempPathFactory) -> Operator:
    """Returns an operator who has installed Quarterdeck, and has run no command yet."""
    base = tmp_path_factory.getbasetemp()
    return Operator(network, base.parent if "PYTEST_XDIST_WORKER" in os.environ else base)
