"""Follows the manual's steps for a downgrade on real hosts, and upgrades again."""

from __future__ import annotations

import json

import pytest

from tests.hosts.nspawn_hosts import HostNetwork
from tests.hosts.operator_machine import Operator
from tests.waiting import wait_until

pytestmark = [pytest.mark.soak, pytest.mark.timeout(1800)]

NAMES = ("web-1", "web-2")
LOGINS = " ".join(f"root@{name}" for name in NAMES)
DIAGNOSIS = "ssh root@web-2 'qd nodes; qd daemons; qd failures; journalctl -o cat -n 40 -u quarterdeck' 2>&1"
SPEC = """
[[daemon]]
name = "sleeper"
command = ["sleep", "100000"]
on = "node=web-2"

[[check]]
name = "ssh"
url = "tcp://web-1:22"
every = "5s"
"""


@pytest.fixture(scope="module", autouse=True)
def mesh(network: HostNetwork, operator: Operator) -> None:
    network.up(*NAMES)
    operator.make_mesh(*NAMES)
    operator.apply(SPEC)
    operator.output("qd contacts add phone json://laptop:8090/ --no-test")
    for name in ("colleague", "stolen"):
        operator.output(f"ssh-keygen -q -t ed25519 -N '' -C {name} -f {name}")
        operator.output(f"qd operators grant {name}.pub --role operate")
    operator.output("qd operators revoke stolen --yes")


def column(operator: Operator, command: str, key: str) -> set[str]:
    return {row[key] for row in json.loads(operator.output(f"{command} --json"))}


def assert_mesh_works(operator: Operator, qd: str, node_ids: set[str]) -> None:
    """Checks the identities, the spec, the contact and the operators with the given `qd`."""
    wait_until(lambda: operator.sees(*NAMES), "both hosts are back", 120)
    assert column(operator, f"{qd} nodes", "id") == node_ids
    assert column(operator, f"{qd} contacts", "name") == {"phone"}
    wait_until(lambda: column(operator, f"{qd} daemons", "state") == {"running"}, "the daemon runs", 120)
    wait_until(lambda: column(operator, f"{qd} checks", "state") == {"up"}, "the check is up", 120)
    assert len(operator.output("ssh root@web-2 pgrep -x sleep").split()) == 1
    for name in NAMES:
        assert operator.shell(f"{qd} cordon {name} --yes --operator-key stolen").returncode == 4
        operator.output(f"{qd} cordon {name} --yes --operator-key colleague")
        operator.output(f"{qd} uncordon {name} --yes")


@pytest.mark.parametrize("version", ["0.6.0", "0.5.0"])
def test_downgrade_and_upgrade_keep_identities_operators_and_spec(operator: Operator, version: str) -> None:
    node_ids = column(operator, "qd nodes", "id")
    old_qd = operator.install_release(version)

    downgrade = operator.shell(f"{old_qd} deploy {LOGINS} --wheels {version}")

    assert downgrade.returncode == 0, downgrade.stderr + operator.shell(DIAGNOSIS).stdout
    for name in NAMES:
        assert version in operator.output(f"ssh root@{name} qd --version")
    assert_mesh_works(operator, old_qd, node_ids)

    operator.output(f"qd deploy {LOGINS}")

    assert_mesh_works(operator, "qd", node_ids)
