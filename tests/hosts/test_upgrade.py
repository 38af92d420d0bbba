"""Upgrades a mesh of the latest release on real hosts, one host at a time, and checks every notification on the way.

Each test continues with the hosts of the one before, so their order matters.
"""

import contextlib
import threading
import time
from collections.abc import Iterator
from pathlib import Path

import psutil
import pytest

from tests.hosts.manual_user import User
from tests.hosts.nspawn_hosts import HostNetwork
from tests.hosts.operator_machine import Operator
from tests.hosts.receivers import Receivers
from tests.hosts.test_deploy import build_release
from tests.needs import needs
from tests.stored.releases import LATEST_RELEASE
from tests.waiting import wait_until

pytestmark = [pytest.mark.soak, pytest.mark.timeout(1800), needs("tmux")]

ROOT_HOSTS = ("web-1", "web-2", "web-3")
READ_ONLY_HOST = "nas"
NAMES = (*ROOT_HOSTS, READ_ONLY_HOST)
PAUSE_S = 100
"""Longer than a dead host, a failed service or a failed check takes to notify."""
SPEC = """
[[daemon]]
name = "single"
command = ["sleep", "7654321"]
on = "node=web-2,web-3"
count = 1

[[check]]
name = "mail"
url = "http://laptop:8025/"
every = "5s"

[[check]]
name = "clock"
command = ["date"]
on = "node=web-2"
every = "5s"

[[check]]
name = "backup"
heartbeat = "1d"
"""
SHOP = "[Service]\nExecStart=/bin/sh -c 'echo the till is jammed; exit 3'\n"


class Phone:
    """The contact's notifications that no test has accounted for yet."""

    def __init__(self, receivers: Receivers) -> None:
        self._receivers = receivers
        self._read = len(receivers.on_phone("alerts"))

    def unread(self) -> list[str]:
        return [message["title"] for message in self._receivers.on_phone("alerts")[self._read :]]

    def expect(self, *words: str) -> None:
        """Waits for the next notification, whose title must have these words."""
        title = wait_until(self.unread, f"a notification with {words}", 240, 1)[0]
        assert all(word in title for word in words), self.unread()
        self._read += 1


class DaemonWatch(threading.Thread):
    """Records each change of the set of processes that run the daemon `single`, on any host."""

    def __init__(self) -> None:
        super().__init__()
        self.history: list[set[int]] = []
        self.stopped = threading.Event()

    def run(self) -> None:
        while not self.stopped.wait(0.2):
            pids = set()
            for process in psutil.Process().children(recursive=True):
                with contextlib.suppress(psutil.Error):
                    if process.name() == "sleep" and process.cmdline()[-1:] == ["7654321"]:
                        pids.add(process.pid)
            if self.history[-1:] != [pids]:
                self.history.append(pids)


@pytest.fixture(scope="module")
def phone(network: HostNetwork, operator: Operator) -> Phone:
    """Sets up the mesh with the `qd` of the latest release."""
    receivers = Receivers(operator.machine, network.up(*NAMES)).install()
    with operator.using_release(LATEST_RELEASE):
        operator.make_mesh(*ROOT_HOSTS)
        operator.output("qd deploy root@web-2 --python system")
        operator.output(f"qd deploy root@{READ_ONLY_HOST} --read-only")
        operator.output(f"qd contacts add phone ntfy://{operator.machine.addr}:8090/alerts")
        operator.apply(SPEC)
        network["web-2"].output("qd heartbeat backup -- echo 3 files saved")
        wait_until_healthy(operator)
        assert pythons(operator) == ["3.13", "3.11", "3.13", "3.13"]
    return Phone(receivers)


@pytest.fixture(scope="module")
def daemon(phone: Phone) -> Iterator[DaemonWatch]:
    watch = DaemonWatch()
    watch.start()
    wait_until(lambda: watch.history, "the daemon's process is known")
    yield watch
    watch.stopped.set()
    watch.join()


@pytest.fixture(autouse=True)
def nothing_false_and_nothing_doubled(phone: Phone, daemon: DaemonWatch) -> Iterator[None]:
    yield
    assert phone.unread() == []
    assert max(map(len, daemon.history)) == 1


def wait_until_healthy(operator: Operator) -> None:
    def states(command: str) -> list[str]:
        return [row["state"] for row in operator.ask(command)]

    wait_until(lambda: operator.sees(*NAMES), "all hosts are up", 120, 1)
    wait_until(lambda: states("daemons") == ["running"], lambda: operator.qd("daemons").stdout, 120, 1)
    wait_until(lambda: states("checks") == ["up"] * 3, lambda: operator.qd("checks").stdout, 120, 1)


def pythons(operator: Operator) -> list[str]:
    return [operator.python_of(name)["version"].rpartition(".")[0] for name in NAMES]


def upgraded(network: HostNetwork) -> list[str]:
    return [name for name in NAMES if LATEST_RELEASE not in network[name].output("qd --version")]


def test_first_host_is_upgraded_and_the_mesh_waits_quietly(operator: Operator, daemon: DaemonWatch) -> None:
    assert "blocked while nas, web-2, web-3 run another" in operator.output("qd deploy root@web-1 2>&1")
    time.sleep(PAUSE_S)

    assert upgraded(operator.network) == ["web-1"]
    wait_until_healthy(operator)
    with operator.using_release(LATEST_RELEASE):
        wait_until_healthy(operator)
    assert len(daemon.history) == 1, "the daemon of another host was left alone"


@pytest.mark.parametrize("via", ["web-1", "web-2"])
def test_spec_and_jobs_are_refused_with_the_names_of_the_other_hosts(operator: Operator, via: str) -> None:
    operator.write("longer.toml", SPEC.replace("1d", "2d"))
    for command in ("apply longer.toml --yes", "reboot web-1 --yes"):
        refused = operator.shell(f"qd {command} --via {via}:7420")
        assert refused.returncode == 1
        assert all(word in refused.stderr for word in ("old_build", "web-2", "web-3", "nas")), refused.stderr


def test_failed_upgrade_rolls_back_with_its_data(operator: Operator, tmp_path: Path) -> None:
    def stored() -> list[object]:
        ask = [("nodes", "id"), ("specs", "id"), ("contacts", "name"), ("operators", "fingerprint")]
        return [{row[key] for row in operator.ask(command, "--via", "web-2:7420")} for command, key in ask]

    before = stored()
    wheels = build_release(operator, tmp_path, "0.90.0", broken_on="web-2")

    [result] = operator.deploy("root@web-2", "--wheels", wheels)

    assert f"rolled back to version {LATEST_RELEASE}" in result["reason"]
    wait_until_healthy(operator)
    time.sleep(PAUSE_S)
    assert upgraded(operator.network) == ["web-1"]
    assert pythons(operator) == ["3.15", "3.11", "3.13", "3.13"]
    assert stored() == before


@pytest.mark.parametrize("name", ["web-1", READ_ONLY_HOST])
def test_host_of_either_version_that_dies_is_reported(operator: Operator, phone: Phone, name: str) -> None:
    host = operator.network[name]
    host.unplug()
    phone.expect(f"host down: {name}")

    [alert] = [row for row in operator.ask("alerts") if row["state"] == "firing"]
    operator.output(f"qd ack {alert['id']}")

    host.begin()
    host.wait()
    phone.expect(f"over: host down: {name}")
    wait_until_healthy(operator)


def test_failed_service_of_a_host_that_is_not_upgraded_is_reported(operator: Operator, phone: Phone) -> None:
    host = operator.network["web-3"]
    host.write("etc/systemd/system/shop.service", SHOP)
    host.output("systemctl daemon-reload; systemctl start shop")
    phone.expect("web-3", "shop")

    host.write("etc/systemd/system/shop.service", "[Service]\nExecStart=/bin/sleep infinity\n")
    host.output("systemctl daemon-reload; systemctl start shop")
    phone.expect("over: ", "web-3", "shop")


def test_other_hosts_are_upgraded_one_at_a_time(operator: Operator) -> None:
    for name in (READ_ONLY_HOST, "web-3", "web-2"):
        output = operator.output(f"qd deploy root@{name} 2>&1")
        assert "to its own Python 3.15" in output
        wait_until_healthy(operator)
    assert pythons(operator) == ["3.15"] * len(NAMES)
    operator.output("qd apply longer.toml --yes")
    time.sleep(PAUSE_S)

    assert upgraded(operator.network) == list(NAMES)
    assert [row["name"] for row in operator.ask("nodes") if row["read_only"]] == [READ_ONLY_HOST]
    assert operator.ask("check", "backup")["last_lines"] == ["3 files saved"]
    assert operator.qd("status").returncode == 0, operator.qd("status").stdout


def test_new_host_joins_shows_in_the_console_and_is_reported(operator: Operator, phone: Phone) -> None:
    (host,) = operator.network.up("web-4")
    operator.make_mesh("web-4")
    with User(operator).opens("qd") as console:
        console.shows(*NAMES, "web-4")
        console.keys("q")
        console.shows("LEFT 0")

    host.write("etc/systemd/system/shop.service", SHOP)
    host.output("systemctl daemon-reload; systemctl start shop")
    phone.expect("web-4", "shop")
