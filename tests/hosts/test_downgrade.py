"""Follows the manual's steps for a downgrade on real hosts, and upgrades again."""

import json

import pytest

from tests.hosts.nspawn_hosts import HostNetwork
from tests.hosts.operator_machine import Operator
from tests.stored.releases import LATEST_RELEASE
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
    return {row[key] for row in json.loads(operator.output(f"qd {command} --json"))}


def assert_mesh_works(operator: Operator, node_ids: set[str]) -> None:
    """Checks the identities, the spec, the contact and the operators."""
    wait_until(lambda: operator.sees(*NAMES), "both hosts are back", 120)
    assert column(operator, "nodes", "id") == node_ids
    assert column(operator, "contacts", "name") == {"phone"}
    wait_until(lambda: column(operator, "daemons", "state") == {"running"}, "the daemon runs", 120)
    wait_until(lambda: column(operator, "checks", "state") == {"up"}, "the check is up", 120)
    assert len(operator.output("ssh root@web-2 pgrep -x sleep").split()) == 1
    for name in NAMES:
        assert operator.shell(f"qd cordon {name} --yes --operator-key stolen").returncode == 4
        operator.output(f"qd cordon {name} --yes --operator-key colleague")
        operator.output(f"qd uncordon {name} --yes")


def test_downgrade_and_upgrade_keep_identities_operators_and_spec(operator: Operator) -> None:
    node_ids = column(operator, "nodes", "id")

    with operator.using_release(LATEST_RELEASE):
        downgrade = operator.shell(f"qd deploy {LOGINS}")

        assert downgrade.returncode == 0, downgrade.stderr + operator.shell(DIAGNOSIS).stdout
        for name in NAMES:
            assert LATEST_RELEASE in operator.output(f"ssh root@{name} qd --version")
        assert_mesh_works(operator, node_ids)

    operator.output(f"qd deploy {LOGINS}")

    assert_mesh_works(operator, node_ids)
