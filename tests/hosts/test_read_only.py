"""Tests of read-only hosts on real Debian hosts: deployment, monitoring, upgrades, conversions and removal.

Each test continues with the hosts of the one before, so their order matters.
"""

import os
import re
import shlex
from pathlib import Path

import pytest

from tests.fleet.terminal import Terminal
from tests.hosts.nspawn_hosts import USER, HostNetwork, NspawnHost
from tests.hosts.operator_machine import Operator
from tests.hosts.receivers import Receivers
from tests.hosts.test_deploy import build_release
from tests.waiting import wait_until

pytestmark = [pytest.mark.soak, pytest.mark.timeout(1800)]

HOME = "/var/lib/quarterdeck"
DROP_INS = "etc/systemd/system/quarterdeck.service.d"
WITH_SUDO = (f"{USER}@web-2", "--sudo-password-file", "password")
SECRET = "only root may read this"
CHECKS = """
[[check]]
name = "site"
url = "http://laptop:8025/"
every = "10s"

[[check]]
name = "{job}"
heartbeat = "{period}"
grace = "10s"
"""
DAEMON = '[[daemon]]\nname = "sleeper"\ncommand = ["sleep", "100000"]\non = "kind=compute"\n'
SHOP = "[Service]\nExecStart=/bin/sh -c 'echo error: the till is jammed; sleep 1; exit 3'\n"


@pytest.fixture(scope="module")
def hosts(network: HostNetwork, operator: Operator) -> list[NspawnHost]:
    hosts = network.up("web-1", "web-2", "web-3")
    hosts[1].allow_sudo("sesame")
    operator.write("password", "sesame\n")
    for host in hosts:
        host.output(f"umask 077; mkdir /srv/private; echo {SECRET} >/srv/private/file")
    return hosts


@pytest.fixture(scope="module")
def receivers(operator: Operator, hosts: list[NspawnHost]) -> Receivers:
    return Receivers(operator.machine, hosts).install()


def deploy(operator: Operator, *words: str, status: int = 0) -> str:
    """Runs `qd deploy`, checks its exit status, and returns all its output."""
    done = operator.qd("deploy", *words)
    output = done.stdout + done.stderr
    print(output)  # pytest shows it if an assertion fails
    assert done.returncode == status
    assert SECRET not in output
    return output


def agent_user(host: NspawnHost) -> str:
    return host.ssh("stat -c %U /proc/$(systemctl show -P MainPID quarterdeck)").stdout.strip()


def as_agent(host: NspawnHost, script: str) -> None:
    host.output(f"cd {HOME} && runuser -u quarterdeck -- sh -ec {shlex.quote(script)}")


def assert_private_folder_untouched(host: NspawnHost) -> None:
    found = host.output("find /srv/private -printf '%u %m %f\\n'; cat /srv/private/file")
    assert found == f"root 700 private\nroot 600 file\n{SECRET}\n"


def column(operator: Operator, key: str) -> dict[str, object]:
    return {row["name"]: row[key] for row in operator.ask("nodes")}


def test_new_hosts_run_without_root_in_a_sandbox(operator: Operator, hosts: list[NspawnHost]) -> None:
    deploy(operator, "root@web-1", "root@web-3", *WITH_SUDO, "--mesh", "lab", "--read-only")

    assert column(operator, "read_only") == {host.name: True for host in hosts}
    for host in hosts:
        assert agent_user(host) == "quarterdeck"
        assert host.output(f"find {HOME} ! -user quarterdeck; find /opt/quarterdeck -user quarterdeck") == ""
    rating = hosts[0].output("systemd-analyze security quarterdeck | tail -n 1")
    print(rating)
    assert float(re.findall(r"\d+\.\d", rating)[0]) <= 2.5
    assert operator.qd("run", "web-1", "--", "true").returncode == 4
    assert "unchanged" in deploy(operator, "root@web-1")


def test_root_and_the_group_use_qd_on_the_host(
    operator: Operator, hosts: list[NspawnHost], receivers: Receivers
) -> None:
    host = hosts[0]
    operator.apply(CHECKS.format(job="export", period="1d"))
    host.output("useradd -m -G quarterdeck viewer")
    assert "web-2" in host.output("su - viewer -c 'qd nodes'")
    assert "Permission denied" in host.ssh(f"su - viewer -c 'ls {HOME}'").stderr
    assert "web-2" in host.output("qd nodes --via 127.0.0.1:7420")
    print(host.ssh("qd doctor 2>&1").stdout)
    with Terminal(host.ssh_command("qd console", "root", "-t"), dict(os.environ)) as console:
        console.shows("web-2")
    assert host.output("qd heartbeat export -- id -un 2>&1") == "root\n"
    assert host.output(f"find {HOME} /var/spool/quarterdeck -user root") == ""

    host.output("systemctl stop quarterdeck")
    host.ssh("su - viewer -c 'qd heartbeat export -- false'")
    host.output("systemctl start quarterdeck")
    wait_until(lambda: "exit status 1" in operator.qd("checks").stdout, "the queued report arrives", 90)
    host.output("qd heartbeat export")


def test_read_only_hosts_alone_notify_once_of_each_fault(
    operator: Operator, hosts: list[NspawnHost], receivers: Receivers
) -> None:
    wait_until(lambda: {row["state"] for row in operator.ask("checks")} == {"up"}, "all is up", 90)
    operator.output(f"qd contacts add phone ntfy://{operator.machine.addr}:8090/faults --no-test")

    hosts[0].write("etc/systemd/system/shop.service", SHOP)
    hosts[0].output("systemctl start shop")
    hosts[1].output("echo 'data /mnt tmpfs size=9m' >>/etc/fstab; mount /mnt; fallocate -l 9M /mnt/big")
    operator.machine.output("systemctl stop mailpit")
    operator.apply(CHECKS.format(job="backup", period="40s"))
    hosts[2].unplug()

    def messages() -> list[str]:
        return [f"{each.get('title')}\n{each.get('message', each)}" for each in receivers.on_phone("faults")]

    def counts() -> list[int]:
        faults = ("host down", "the till is jammed", "/mnt", "refused", "no run")
        firing = [message for message in messages() if not message.startswith("over")]
        return [sum(fault in message for message in firing) for fault in faults]

    try:
        wait_until(lambda: all(counts()), lambda: f"five faults: {messages()}", 240, step_s=5)
    finally:
        hosts[2].begin()
        hosts[2].wait()
    wait_until(lambda: operator.sees("web-3"), "web-3 is back", 120)
    print(*messages(), sep="\n--\n")
    assert counts() == [1] * 5
    assert agent_user(hosts[2]) == "quarterdeck"


def test_deploy_and_heartbeat_follow_no_link_of_the_agent(
    operator: Operator, hosts: list[NspawnHost]
) -> None:
    host = hosts[0]
    spool = "/var/spool/quarterdeck/lab/web-1/reports"
    as_agent(host, f"rm -r {spool}; ln -s /srv/private {spool}")
    host.output("qd heartbeat backup -- true")
    as_agent(host, "ln -s /srv/private/file config/config.toml.new")
    as_agent(host, "rm config/backbone.key; mkfifo run/pipe.json")
    deploy(operator, "root@web-1", "--metrics", "9420")
    assert host.output(f"find {HOME} ! -user quarterdeck") == ""

    as_agent(host, "ln -sf /srv/private/file config/config.toml")
    assert "Permission denied" in deploy(operator, "root@web-1", "--metrics", "9421", status=1)
    assert "Permission denied" in host.ssh("qd nodes").stderr
    assert_private_folder_untouched(host)


def test_return_to_root_adopts_nothing_from_the_agent(operator: Operator, hosts: list[NspawnHost]) -> None:
    ids = column(operator, "id")
    key = (operator.home / ".ssh/id_ed25519.pub").read_text().strip()
    as_agent(hosts[0], "ln -s /srv/private state/lab/web-1/unconfirmed")
    as_agent(hosts[1], """echo 'update_command = "touch /srv/private/ran"' >>config/config.toml""")
    as_agent(
        hosts[1], f"echo '{key}' | tee -a config/authorized_operators config/meshes/lab/genesis_operators"
    )

    output = deploy(operator, "root@web-1", *WITH_SUDO, "--no-read-only")

    assert "web-2: ignored the changes to authorized_operators, config.toml" in output
    assert column(operator, "id") == ids
    assert column(operator, "read_only") == {"web-1": False, "web-2": False, "web-3": True}
    assert "9420" in hosts[0].output(f"cat {HOME}/config/config.toml")
    for host in hosts[:2]:
        assert "uid=0" in host.output(f"qd run {host.name} -- id")
        assert host.output(f"find {HOME} ! -user root -o -type l") == ""
        assert host.ssh(f"grep -rlF {key.split()[1]} {HOME}/config").stdout == ""
        assert_private_folder_untouched(host)
    everywhere = operator.qd("run", "all", "--", "true")
    assert everywhere.returncode == 0 and "web-3" in everywhere.stderr


def test_failed_conversion_restores_root_and_the_daemon(operator: Operator, hosts: list[NspawnHost]) -> None:
    operator.apply(DAEMON + "all = true\n")
    host = hosts[0]
    wait_until(lambda: host.ssh("pgrep -x sleep").stdout, "the daemon runs")
    host.write(f"{DROP_INS}/override.conf", "[Service]\nExecStartPre=/usr/bin/test -w /etc\n")

    output = deploy(operator, "root@web-1", "--read-only", status=1)

    host.output(f"rm /{DROP_INS}/override.conf; systemctl daemon-reload")
    assert "draining its daemons" in output and "the agent runs as root again;" in output
    assert agent_user(host) == "root"
    wait_until(lambda: host.ssh("pgrep -x sleep").stdout, "the daemon runs again")


def test_conversion_survives_a_power_cut(operator: Operator, hosts: list[NspawnHost]) -> None:
    host = hosts[0]
    operator.begin("deploy", "root@web-1", "--read-only")
    drop_in = host.root / DROP_INS / "50-read-only.conf"
    wait_until(drop_in.exists, "the drop-in is written", 180, step_s=0.01, pause_factor=0)
    host.unplug()
    operator.kill_begun()
    host.begin()
    host.wait()
    wait_until(lambda: column(operator, "read_only").get("web-1"), "it boots as a read-only host", 120)

    deploy(operator, "root@web-1", *WITH_SUDO, "--read-only")

    wait_until(lambda: operator.sees("web-1", "web-2"), "the drains have ended")
    for host in hosts:
        assert agent_user(host) == "quarterdeck"
        assert host.ssh("pgrep -x sleep").stdout == ""


def test_upgrade_and_rollback_keep_the_mode(
    operator: Operator, hosts: list[NspawnHost], tmp_path: Path
) -> None:
    wheels = build_release(operator, tmp_path, "0.90.0", broken_on="web-3")

    assert "version 0.90.0, read-only" in deploy(operator, *WITH_SUDO, "--wheels", wheels)
    assert "rolled back" in deploy(operator, "root@web-3", "--wheels", wheels, status=1)

    wait_until(lambda: operator.sees("web-2", "web-3"), "both run")
    assert {agent_user(host) for host in hosts} == {"quarterdeck"}
    assert hosts[1].output("find /opt/quarterdeck/current/ -path '*/agent/node/*.pyc' -user root")


def test_deleted_drop_in_starts_no_root_agent(operator: Operator, hosts: list[NspawnHost]) -> None:
    host = hosts[0]
    host.output("systemctl revert quarterdeck")
    assert "would restore the deleted drop-in" in deploy(operator, "root@web-1", "--dry-run")
    assert host.ssh("systemctl restart quarterdeck").returncode != 0
    wait_until(lambda: "can't trust it" in host.output("journalctl -u quarterdeck"), "the agent says why")

    deploy(operator, "root@web-1")

    assert agent_user(host) == "quarterdeck"


def test_interrupted_return_to_root_can_be_repeated(operator: Operator, hosts: list[NspawnHost]) -> None:
    host = hosts[2]
    node = column(operator, "id")["web-3"]
    home = host.root / HOME.lstrip("/")
    operator.begin("deploy", "root@web-3", "--no-read-only")
    wait_until(lambda: home.stat().st_uid == 0, "root takes the folder", 180, step_s=0.01, pause_factor=0)
    host.unplug()
    operator.kill_begun()
    host.begin()
    host.wait()
    wait_until(lambda: "web-1" in host.ssh("qd nodes --via web-3").stdout, "the agent starts at boot", 120)

    deploy(operator, "root@web-3", "--no-read-only")

    assert column(operator, "id")["web-3"] == node
    assert "uid=0" in operator.output("qd run web-3 -- id")


def test_undeploy_removes_the_user_and_follows_no_link(operator: Operator, hosts: list[NspawnHost]) -> None:
    as_agent(hosts[0], "ln -s /srv/private/new state/lab/web-1/leaving; ln -s /srv/private state/link")

    rows = operator.deploy("root@web-1", "root@web-3", *WITH_SUDO, verb="undeploy")

    assert {row["result"] for row in rows} == {"done"}, rows
    for host in hosts:
        assert [path for path in host.upper.rglob("*quarterdeck*") if path.exists()] == []
        assert host.ssh("getent passwd quarterdeck; getent group quarterdeck").stdout == ""
        assert_private_folder_untouched(host)
