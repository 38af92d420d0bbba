"""Tests of `qd ssh`, `qd run`, `qd copy`, the console over ssh and the example spec on hosts that `qd deploy` has set
up."""

import json

import pytest

from tests.hosts.downloads import ROOT
from tests.hosts.operator_machine import Operator
from tests.waiting import wait_until

pytestmark = [pytest.mark.soak, pytest.mark.timeout(1800)]


@pytest.fixture(scope="module", autouse=True)
def mesh(operator: Operator) -> None:
    operator.network.up("web-1", "web-2")
    operator.make_mesh("web-1", "web-2")


def test_deployed_hosts_are_reached_by_ssh_run_and_copy(operator: Operator) -> None:
    for name in ("web-1", "web-2"):
        done = operator.qd("ssh", f"root@{name}", "hostname; exit 3")
        assert (done.returncode, done.stdout) == (3, f"{name}\n"), done.stderr
    operator.write("motd", "be kind\n")
    done = operator.qd("copy", "motd", "web-1 web-2:/etc/", "--owner", "daemon")
    assert done.returncode == 0, done.stderr
    asked = ("--", "sh", "-c", 'cat /etc/motd; stat -c %U /etc/motd; echo "$HOME $(id -un) $PWD"')
    done = operator.qd("run", "--json", "web-1", "web-2", *asked)
    outputs = {row["node"]: row["stdout"] for row in json.loads(done.stdout)}
    assert outputs == dict.fromkeys(("web-1", "web-2"), "be kind\ndaemon\n/root root /root\n"), done.stderr


def test_login_key_opens_the_console_over_ssh_once_the_user_agrees(operator: Operator) -> None:
    def opens() -> bool:
        done = operator.shell("ssh -p 7420 operator@web-1 nodes")
        return done.returncode == 0 and "web-2" in done.stdout

    offer = "qd operators grant ~/.ssh/id_ed25519.pub --role operate"
    assert offer in operator.qd("deploy", "root@web-1").stderr and not opens()
    with operator.terminal("qd deploy root@web-1") as terminal:
        terminal.shows("[y/N]", timeout_s=60)
        terminal.keys("y", "Enter")
        terminal.shows("use the console over ssh", "[Y/n]")
        terminal.keys("Enter")
        terminal.shows("enable podman.socket")
        terminal.keys("n", "Enter")
        assert "debug1" not in terminal.shows("has the role operate now", "LEFT 0", timeout_s=120)
    wait_until(opens, "the console opens with the key", 30)
    done = operator.qd("deploy", "root@web-1")
    assert "qd operators grant" not in done.stderr


def test_example_spec_runs_on_deployed_hosts(operator: Operator) -> None:
    operator.apply((ROOT / "examples/fleet.toml").read_text())

    def healthy() -> bool:
        rows = json.loads(operator.qd("daemons", "--json").stdout or "[]")
        return sorted((row["name"], row["state"]) for row in rows) == [
            *[("disk-watch", "running")] * 2,
            *[("web", "running")] * 2,
        ]

    wait_until(healthy, "both daemons run on both hosts", 60)
