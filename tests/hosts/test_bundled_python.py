"""Tests of agents with a Python of their own, on real hosts whose system's Python is taken away.

Each test continues with the hosts of the one before.
"""

import json
from pathlib import Path

import pytest

from tests.hosts.nspawn_hosts import NspawnHost
from tests.hosts.operator_machine import Operator
from tests.waiting import wait_until

pytestmark = [pytest.mark.soak, pytest.mark.timeout(1200)]

COUNTER = Path(__file__).parents[2] / "examples" / "counter.py"
SPEC = """\
[[daemon]]
name = "counter"
command = ["sh", "-c", 'exec "$QD_PYTHON" /srv/counter.py']
all = true
restart_on_update = false
"""
REMOVE_PYTHON = "rm -rf /usr/bin/python3* /usr/lib/python3* /usr/local/bin/python3* /opt/python"


@pytest.fixture(scope="module")
def hosts(operator: Operator) -> list[NspawnHost]:
    """Returns a host without Python, and one with it."""
    hosts = operator.network.up("bare", "debian")
    assert hosts[0].ssh(REMOVE_PYTHON).returncode == 0
    return hosts


def page(operator: Operator, node: str) -> dict[str, object]:
    """Returns the row of a node, as it reports itself."""
    done = operator.qd("node", node, "--json")
    found: dict[str, object] = json.loads(done.stdout)["node"]
    return found


def runs_counter(host: NspawnHost) -> str:
    """Returns the pid of the daemon on a host; empty if it doesn't run."""
    return host.ssh("pgrep -f ' /srv/counter.py'").stdout.strip()


def test_host_without_python_becomes_a_member_and_runs_programs_of_the_sdk(
    operator: Operator, hosts: list[NspawnHost]
) -> None:
    bare, debian = (f"root@{host.addr}" for host in hosts)
    (plan,) = operator.deploy(bare, "--mesh", "lab", "--dry-run")
    assert "gets Python 3." in plan["plan"] and " MB)" in plan["plan"]
    assert hosts[0].ssh("ls /opt").stdout == ""
    assert operator.deploy(bare, "--mesh", "lab")[0]["result"] == "done"
    (refused,) = operator.deploy(debian, "--python", "system")
    assert "has Python 3.11." in refused["reason"] and f"`qd deploy {debian} --json`" in refused["reason"]
    assert hosts[1].ssh("ls /opt").stdout == ""
    hosts[1].install_python()
    assert operator.deploy(debian, "--python", "system")[0]["result"] == "done"
    python = operator.python_of("bare")
    assert python["bundled"], python
    assert python["path"].startswith("/opt/quarterdeck/python/3.")
    assert operator.python_of("debian")["bundled"] is False
    operator.write("counter.py", COUNTER.read_text())
    operator.output("qd copy counter.py kind:compute:/srv/")
    operator.apply(SPEC)
    wait_until(lambda: all(map(runs_counter, hosts)), "the program of the SDK runs on both", 60)


def test_agent_whose_python_an_upgrade_removes_names_the_cure_which_spares_its_daemons(
    operator: Operator, hosts: list[NspawnHost]
) -> None:
    daemon = runs_counter(hosts[1])
    hosts[1].ssh(REMOVE_PYTHON)
    cure = "run `qd deploy --python bundled debian`"
    wait_until(lambda: cure in str(page(operator, "debian")["reason"]), "the agent names the cure", 60)
    assert "--python bundled debian" in operator.qd("doctor").stdout
    (row,) = operator.deploy(f"root@{hosts[1].addr}", "--python", "bundled")
    assert row["result"] == "done", row["reason"]
    assert operator.python_of("debian")["bundled"] is True
    assert runs_counter(hosts[1]) == daemon


def test_hosts_without_python_come_back_from_a_reboot_and_are_left_clean(
    operator: Operator, hosts: list[NspawnHost]
) -> None:
    for host in hosts:
        host.unplug()
        host.begin()
    for host in hosts:
        host.wait()
    wait_until(lambda: operator.sees("bare", "debian"), "both are back", 120)
    where = [f"root@{host.addr}" for host in hosts]
    assert {row["result"] for row in operator.deploy(*where)} == {"unchanged"}
    assert {row["result"] for row in operator.deploy(*where, "--yes", verb="undeploy")} == {"done"}
    for host in hosts:
        assert [path for path in host.upper.rglob("*quarterdeck*") if path.exists()] == []
        assert host.ssh("pgrep -f 'qd-agent|counter.py'").stdout == ""
