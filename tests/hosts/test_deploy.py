"""Tests of `qd deploy` on real Debian hosts: first deployment, power failure, upgrade, interrupted upgrade, a
reinstalled host, sudo with a password, and undeploy.

Each test continues with the hosts of the one before, so their order matters.
"""

import json
import shutil
import subprocess
from pathlib import Path

import pytest

from tests.hosts.downloads import ROOT
from tests.hosts.nspawn_hosts import USER, HostNetwork, NspawnHost
from tests.hosts.operator_machine import Operator, build_wheel
from tests.waiting import wait_until
from tui.deploy.installer.version_trial import UPDATE_COMMAND_TIMEOUT_S, UPGRADE_TIMEOUT_S

pytestmark = [pytest.mark.soak, pytest.mark.timeout(1800)]

PASSWORDS = {"web-2": "pä$s 'w\"ö\\rd%p#2", "web-3": "another-one-3"}
SPEC = '[[daemon]]\nname = "sleeper"\ncommand = ["sleep", "100000"]\non = "kind=compute"\nall = true\n'


@pytest.fixture(scope="module")
def hosts(network: HostNetwork) -> list[NspawnHost]:
    return network.up("web-1", "web-2", "web-3")


def build_release(operator: Operator, folder: Path, number: str, broken_on: str) -> str:
    """Builds the wheel of another version and returns its folder on the operator's machine. The agent of that version
    fails at its start on the host `broken_on`."""
    source = folder / "source"
    shutil.copytree(ROOT, source, ignore=shutil.ignore_patterns(".*", "__pycache__", "tests", "bench"))
    project = source / "pyproject.toml"
    project.write_text(project.read_text().replace('\nversion = "', f'\nversion = "{number}"\n# "', 1))
    node = source / "agent" / "node" / "node.py"
    start = "        manager = ServiceManager()\n"
    fault = f'        if os.uname().nodename == "{broken_on}":\n            raise RuntimeError("not here")\n'
    assert start in node.read_text()
    node.write_text(node.read_text().replace(start, fault + start, 1))
    build_wheel(source, operator.home / number)
    return number


def test_fleet_comes_from_nothing_by_one_command(operator: Operator, hosts: list[NspawnHost]) -> None:
    where = [f"root@{host.addr}" for host in hosts]
    rows = operator.deploy(*where, "--mesh", "lab", "--tag", "zone=a")
    assert [(r["host"], r["node"], r["result"]) for r in rows] == [(h.addr, h.name, "done") for h in hosts]
    assert operator.sees("web-1", "web-2", "web-3")
    key = (operator.home / ".config/quarterdeck/operator_ed25519").read_text().splitlines()[2]
    for host in hosts:
        assert host.ssh(f"grep -rlF '{key}' /var/lib/quarterdeck /opt/quarterdeck").stdout == ""
        assert host.ssh("find /var/lib/quarterdeck -name '*ed25519' -perm /077").stdout == ""
    assert {row["result"] for row in operator.deploy(*where)} == {"unchanged"}
    assert operator.deploy(where[0], "--tag", "role=db")[0]["result"] == "done"
    operator.qd("tag", "web-1", "rack=3", "--untag", "role")
    assert operator.deploy(where[0])[0]["result"] == "unchanged"
    rows = json.loads(operator.qd("nodes", "--json").stdout)
    assert {"zone": "a", "rack": "3"} in [row["tags"] for row in rows]


def test_people_who_log_in_to_a_host_use_qd_there(hosts: list[NspawnHost]) -> None:
    host = hosts[0]
    assert "web-2" in host.ssh("qd nodes").stdout and "done" in host.ssh("qd cordon web-1").stdout
    assert "done" in host.ssh("qd uncordon web-1").stdout
    host.ssh("useradd -m -G quarterdeck ops1; useradd -m ops2")
    assert "web-2" in host.ssh("su - ops1 -c 'qd nodes'").stdout
    refused = host.ssh("su - ops1 -c 'qd cordon web-1 --yes'")
    assert refused.returncode == 4, refused.stderr
    assert "usermod -aG quarterdeck ops2" in host.ssh("su - ops2 -c 'qd nodes'").stderr
    host.ssh("userdel -r ops1; userdel -r ops2")


def test_deploy_repairs_code_python_and_keys_and_keeps_the_node(
    operator: Operator, hosts: list[NspawnHost]
) -> None:
    host, config = hosts[1], "/var/lib/quarterdeck/config"
    kept = f"cat /var/lib/quarterdeck/state/lab/web-2/identity_ed25519 {config}/meshes/lab/identity_ed25519"
    before = host.output(f"{kept} {config}/authorized_operators")
    files = "$(find /opt/quarterdeck/ -name _rust.abi3.so -o -name '_ssl.*.so')"
    host.output(f"systemctl stop quarterdeck; truncate -s 0 {files} {config}/meshes/lab/mesh.key")
    host.output("truncate -s 0 /opt/quarterdeck/deployed.json")
    (row,) = operator.deploy(f"root@{host.addr}")
    assert row["result"] == "done" and operator.sees("web-2"), row
    assert host.output(f"{kept} {config}/authorized_operators") == before


def test_host_that_was_switched_off_is_passed_over_and_comes_back(
    operator: Operator, hosts: list[NspawnHost]
) -> None:
    operator.output("qd nodes --via web-3")  # it is asked first from now on
    hosts[2].unplug()
    assert operator.sees("web-1", "web-2")
    wait_until(lambda: not operator.sees("web-3"), "web-3 is missed", 60)
    hosts[2].begin()
    hosts[2].wait()
    read_boot_id = "cat /proc/sys/kernel/random/boot_id"
    boot_id = hosts[0].output(read_boot_id)
    assert hosts[0].ssh("systemctl reboot").returncode in (0, 255)
    wait_until(lambda: hosts[0].ssh(read_boot_id).stdout not in ("", boot_id), "web-1 has rebooted")
    wait_until(lambda: operator.sees("web-1", "web-2", "web-3"), "both are back", 120)


def test_version_that_fails_on_one_host_goes_back_there_and_no_further(
    operator: Operator, hosts: list[NspawnHost], tmp_path: Path
) -> None:
    operator.apply(SPEC)
    wheels = build_release(operator, tmp_path, "0.90.0", broken_on="web-2")
    where = [f"root@{host.addr}" for host in hosts]
    installed = "readlink /opt/quarterdeck/current"
    agent_pid = "systemctl show -p MainPID quarterdeck"
    version_before = hosts[1].output(installed)
    pid_before = hosts[2].output(agent_pid)
    operator.output("qd nodes --via web-3")  # it answers from now on, so it is upgraded last

    first, broken, last = operator.deploy(*where, "--wheels", wheels)

    assert (first["result"], first["version"]) == ("done", "0.90.0"), first
    assert hosts[0].output(installed).startswith("versions/0.90.0-")
    assert broken["result"] == "failed" and "not here" in broken["reason"]
    assert "rolled back" in broken["reason"] and broken["version"] != "0.90.0"
    assert hosts[1].output(installed) == version_before
    assert last["result"] == "failed" and f"not tried, because {hosts[1].addr} failed" in last["reason"]
    assert hosts[2].output(installed) == version_before
    assert hosts[2].output(agent_pid) == pid_before
    assert operator.sees("web-1", "web-2", "web-3")
    wait_until(lambda: hosts[1].ssh("pgrep -c sleep").stdout.strip() == "1", "its daemon runs, once")


def test_trial_that_is_cut_short_by_the_line_or_the_plug_ends_with_the_version_before(
    operator: Operator, hosts: list[NspawnHost], tmp_path: Path
) -> None:
    wheels = build_release(operator, tmp_path, "0.91.0", broken_on="web-2")
    before = hosts[1].ssh("readlink /opt/quarterdeck/current").stdout
    for end in (lambda: None, hosts[1].unplug):
        operator.begin("deploy", f"root@{hosts[1].addr}", "--wheels", wheels)
        on_trial = hosts[1].root / "opt/quarterdeck/trial.json"
        wait_until(on_trial.exists, "the new version is on trial", 120)
        operator.kill_begun()
        end()
        if hosts[1].off:
            hosts[1].begin()
            hosts[1].wait()
        wait_until(lambda: operator.sees("web-2"), "it is back", 120)
        # Without its ssh connection, the host still runs all steps of the upgrade before it rolls back.
        wait_until(
            lambda: hosts[1].ssh("readlink /opt/quarterdeck/current").stdout == before,
            "the host has rolled back",
            UPDATE_COMMAND_TIMEOUT_S + UPGRADE_TIMEOUT_S,
        )


def test_user_without_root_has_an_agent_of_his_own(operator: Operator, hosts: list[NspawnHost]) -> None:
    make = "useradd -m ops1 && mkdir ~ops1/.ssh && cp ~/.ssh/authorized_keys ~ops1/.ssh && chown -R ops1 ~ops1/.ssh"
    assert hosts[0].ssh(make).returncode == 0
    (row,) = operator.deploy(f"ops1@{hosts[0].addr}")
    assert row["result"] == "failed" and "`loginctl enable-linger ops1`" in row["reason"]
    hosts[0].output("test ! -e ~ops1/.local && loginctl enable-linger ops1")
    (row,) = operator.deploy(f"ops1@{hosts[0].addr}")
    assert (row["node"], row["result"]) == ("web-1-2", "done")
    wait_until(lambda: operator.sees("web-1", "web-1-2"), "it runs while its user is logged out", 60)
    assert operator.deploy(f"ops1@{hosts[0].addr}", verb="undeploy")[0]["result"] == "done"
    assert hosts[0].ssh("find ~ops1 -newer ~ops1/.ssh/authorized_keys -type f").stdout == ""
    hosts[0].output("loginctl disable-linger ops1")
    wait_until(
        lambda: not hosts[0].ssh("pgrep -u ops1").stdout, "the user's own service manager has ended", 60
    )


def test_advice_for_a_damaged_node_key_works_on_its_host(operator: Operator, hosts: list[NspawnHost]) -> None:
    host = hosts[2]
    host.output(
        "systemctl stop quarterdeck; truncate -s 0 /var/lib/quarterdeck/state/lab/web-3/identity_ed25519*"
    )
    advice = host.ssh("qd doctor").stdout
    assert (
        "`qd rekey web-3`" in advice
        and "`systemctl start quarterdeck`" in advice
        and "qd agent" not in advice
    )
    host.output("qd rekey web-3 && systemctl start quarterdeck")
    wait_until(lambda: "waiting" in operator.output("qd admit"), "the new key waits", 60)
    operator.output("qd admit web-3")
    wait_until(lambda: "web-1" in host.ssh("qd nodes").stdout, "it is in the mesh again", 60)


def test_reinstalled_host_is_refused_until_the_printed_line_has_removed_its_key(
    operator: Operator, hosts: list[NspawnHost]
) -> None:
    host = hosts[2]
    host.reinstall()
    host.begin()
    host.wait()
    (row,) = operator.deploy(f"root@{host.addr}", "--ssh-option", "StrictHostKeyChecking=no")
    assert row["step"] == "connect" and f"host key of {host.addr} has changed" in row["reason"]
    operator.output(row["reason"].split("`")[1])


def test_hosts_without_their_state_come_back_under_their_names_by_sudo_with_passwords(
    operator: Operator, hosts: list[NspawnHost]
) -> None:
    hosts[0].allow_sudo("never needed", f"{USER} ALL=(ALL) NOPASSWD: ALL\nDefaults log_input, !compress_io")
    hosts[1].allow_sudo(PASSWORDS["web-2"], "Defaults lecture=always, log_input, !compress_io")
    hosts[2].allow_sudo(PASSWORDS["web-3"], "Defaults requiretty, use_pty")
    hosts[1].output("systemctl stop quarterdeck; rm -r /var/lib/quarterdeck")
    wait_until(lambda: not operator.sees("web-2") and not operator.sees("web-3"), "both are missed", 60)
    with operator.terminal(f"qd deploy --yes {' '.join(host.addr for host in hosts)}") as terminal:
        terminal.shows(f"sudo password for {USER}@{hosts[1].addr}, {USER}@{hosts[2].addr}:")
        terminal.keys(PASSWORDS["web-2"], "Enter")
        terminal.shows(f"sudo password for {USER}@{hosts[2].addr} (")
        terminal.keys(PASSWORDS["web-3"], "Enter")
        screen = terminal.shows("LEFT", timeout_s=300)
    assert "LEFT 0" in screen and not any(password in screen for password in PASSWORDS.values()), screen
    rows = [row for row in operator.ask("nodes", "--all") if row["name"].startswith("web-")]
    assert sorted((row["name"], row["away"], row["tags"]["zone"]) for row in rows) == [
        (host.name, False, "a") for host in hosts
    ]
    assert hosts[2].output("journalctl -t sudo | grep -c 'pam_unix.*authentication failure'") == "1\n"
    for machine in (*hosts, operator.machine):
        for password in PASSWORDS.values():
            search = ["grep", "-rlFD", "skip", "--exclude-dir=opt", "--", password, machine.upper]
            assert subprocess.run(search, capture_output=True).stdout == b""


def test_undeploy_leaves_nothing_on_the_disk(operator: Operator, hosts: list[NspawnHost]) -> None:
    operator.write("password", f"\ufeff{PASSWORDS['web-2']}\r\n")
    refused = operator.qd("undeploy", hosts[2].addr, "--sudo-password-file", "password")
    assert refused.returncode == 4 and "sudo refused the password" in refused.stderr
    where = (hosts[0].addr, hosts[1].addr, f"root@{hosts[2].addr}")
    rows = operator.deploy(*where, "--sudo-password-file", "password", verb="undeploy")
    assert {row["result"] for row in rows} == {"done"}
    for host in hosts:
        written = [path for path in host.upper.rglob("*quarterdeck*") if path.exists()]
        assert written == [], "only the system's own journal tells of it"
        assert host.ssh("pgrep -f 'qd-agent|sleep 100000'").stdout == ""
        assert host.ssh("which qd; getent group quarterdeck").stdout == ""
    assert not {"web-1", "web-2", "web-3"} & set(operator.states())
