"""The container image with Docker and with Podman, from `make image` to the removal. The laptop runs the other node."""

import re
from collections.abc import Iterator
from typing import Any

import pytest

from tests.hosts.downloads import acl_packages, registry_programs, run
from tests.hosts.image_host import GUIDE, ImageHost, image_host
from tests.hosts.operator_machine import Operator
from tests.hosts.receivers import Receivers
from tests.manual import example
from tests.stored.releases import LATEST_RELEASE
from tests.waiting import eventually, wait_until

pytestmark = [pytest.mark.soak, pytest.mark.timeout(1800), pytest.mark.needs("make")]

WAIT_S = 120
DATA = "/run/quarterdeck-container/data"
VOLUME = f"-v spare:/host{DATA}"
HOST_MOUNTS = "-v /:/host:ro,rslave -v /run:/host/run:rslave"
OPTIONS = f"--network host --pid host --cgroupns host --cap-add SYS_CHROOT {HOST_MOUNTS} {VOLUME}"
WRONG_OPTIONS = (
    (VOLUME, "", "has no volume"),
    (HOST_MOUNTS, "", "the host's root is not mounted"),
    ("--pid host", "", "add `pid: host`"),
    ("--network host", "--network none", "add `network_mode: host`"),
    ("--cap-add", "--cap-drop", "add SYS_CHROOT"),
    (VOLUME, f"{VOLUME} --user 1000", "must start as root"),
    (VOLUME, f"-v /var/www:/host{DATA}", "contains other files"),
    (VOLUME, VOLUME, "set QD_INVITATION"),
    (VOLUME, f"{VOLUME} -e QD_INVITATION=qd1_short", "mistyped or incomplete"),
)
"""(correct option, its replacement, part of the error)"""
BUSYBOX_ROOT = """\
set -e; cd /srv/tiny; mkdir -p etc proc sys dev run; ln -s busybox bin/sh
echo 'NAME=Tiny' >etc/os-release; cp /etc/hosts etc; cp --parents /etc/ssl/certs/ca-certificates.crt .
for folder in proc sys dev; do mount --rbind /$folder $folder; done
"""


@pytest.fixture(scope="module", autouse=True)
def mesh(operator: Operator) -> None:
    operator.output("qd init --mesh lab")
    start_laptop(operator)


def start_laptop(operator: Operator, *options: str) -> None:
    """Starts or restarts the laptop's node."""
    operator.kill_begun()
    log = operator.write("begun.log", "")
    operator.begin("agent", "--mesh", "lab", "--name", "laptop", "--no-mdns", *options)
    wait_until(lambda: "node.ready" in log.read_text(), log.read_text, WAIT_S, 1)


@pytest.fixture(scope="module")
def receivers(operator: Operator) -> Receivers:
    return Receivers(operator.machine, ()).install()


@pytest.fixture(scope="module", params=["docker", "podman"])
def nas(operator: Operator, request: pytest.FixtureRequest) -> Iterator[ImageHost]:
    with image_host(operator.network, request.param) as host:
        host.build()
        yield host


def invite(operator: Operator) -> str:
    return operator.output("qd invite").strip()


def node(operator: Operator, nas: ImageHost) -> dict[str, Any]:
    """Waits until the container's agent responds through the mesh, and returns its only row.

    Checks that no service is failing, which includes the agent's own container.
    """
    wait_until(lambda: "node.ready" in nas.log(), nas.log, WAIT_S, 1)
    wait_until(
        lambda: operator.qd("top", nas.name).returncode == 0 and operator.sees(nas.name), nas.log, WAIT_S, 2
    )
    (row,) = (row for row in operator.ask("nodes", "--all") if row["name"] == nas.name)
    assert [each for each in operator.ask("services", nas.name, "--all") if each["failing"]] == []
    return row


def update(operator: Operator, nas: ImageHost) -> None:
    operator.output(f"qd update {nas.name} --yes --timeout 2m")
    wait_until(lambda: "(updated)" in nas.log(), nas.log, WAIT_S, 1)
    assert node(operator, nas)["read_only"]


def error_of(nas: ImageHost, options: str) -> str:
    """Runs a container that has to refuse its start, and returns its only line of output."""
    done = nas.host.ssh(
        f"timeout {WAIT_S} {nas.engine} --log-level error run --rm {options} localhost/quarterdeck 2>&1"
    )
    assert (done.returncode, done.stdout.count("\n")) == (2, 1), done.stdout
    return done.stdout


def test_wrong_setup_gets_one_line_with_the_fix(nas: ImageHost) -> None:
    for correct, wrong, message in WRONG_OPTIONS:
        assert message in error_of(nas, OPTIONS.replace(correct, wrong))
    assert nas.host.output("stat -c %a:%G /var/www") == "755:root\n"

    nas.host.output("touch /etc/systemd/system/quarterdeck.service")
    error = error_of(nas, OPTIONS)
    nas.host.output("rm /etc/systemd/system/quarterdeck.service")
    assert "already has an agent" in error


def test_container_joins_under_the_hosts_name_and_hides_the_invitation(
    operator: Operator, nas: ImageHost
) -> None:
    nas.host.output("umount -l /tmp")  # as part of /, it is read-only in the container
    invitation = invite(operator)
    operator.kill_begun()
    nas.start(invitation)
    wait_until(lambda: nas.log().count("qd: token: ") >= 5, nas.log, WAIT_S, 1)
    start_laptop(operator)
    row = node(operator, nas)
    assert (row["read_only"], row["host"]) == (True, nas.name)
    assert operator.qd("run", nas.name, "--yes", "--", "true").returncode == 4
    assert invitation not in nas.log() + nas.host.output(f"cd /proc/{nas.pid()}; cat environ cmdline")

    nas.start(invitation)
    assert node(operator, nas)["id"] == row["id"]
    assert "qd: " not in nas.log()


def test_agent_has_no_privileges_and_a_private_identity(nas: ImageHost) -> None:
    process = f"/proc/{nas.pid()}"
    status = dict(re.findall(r"(\w+):\t(.*)", nas.host.output(f"cat {process}/status")))
    assert set(status["Uid"].split()) == {"65534"}
    assert [int(status[key], 16) for key in ("CapPrm", "CapEff", "CapAmb", "NoNewPrivs")] == [0, 0, 0, 1]
    assert "Permission denied" in nas.host.ssh(f"runuser -u nobody -- ls {process}/root{DATA}/home").stderr
    owners = nas.host.output(f"cd {process}/root{DATA}; stat -c %u:%g:%a . code home")
    assert owners.split() == ["0:60742:750", "0:0:755", "65534:60742:700"]


def test_agent_reports_the_host_and_not_the_image(operator: Operator, nas: ImageHost) -> None:
    nas.host.output("mount --mkdir -t tmpfs -o size=20m later /mnt/later")
    nas.output(
        "run -d --name shop --network none localhost/base python3 -uc 'import time; print(6*7); time.sleep(1e6)'"
    )

    def check() -> None:
        disks = {row["mount"]: row["state"] for row in operator.ask("disks", nas.name)}
        assert {"/", "/mnt/later"} <= set(disks) <= set(nas.host.output("findmnt -rno TARGET").split())
        assert set(disks.values()) == {"ok"}
        services = {row["name"]: row["state"] for row in operator.ask("services", nas.name, "--all")}
        assert [services.get(name) for name in ("nginx.service", "shop", "quarterdeck")] == ["running"] * 3

    eventually(check, WAIT_S)
    assert "Debian" in node(operator, nas)["os"]
    assert "42" in operator.output(f"qd logs {nas.name}/shop")
    assert "Accepted publickey" in operator.output(f"qd logs {nas.name}/ssh.service")
    processes = operator.ask("top", nas.name, "--limit", "100")
    assert ("www-data", "nginx.service") in {(row["user"], row["service"]) for row in processes}
    assert [(row["manager"], row["pending"]) for row in operator.ask("patches", nas.name)] == [("apt", 0)]
    assert "qd deploy" not in operator.qd("doctor").stdout
    assert "laptop" in nas.output("exec quarterdeck qd nodes")
    nas.output("rm -f shop")
    nas.host.output("umount /mnt/later")


def test_private_disk_is_a_gap_until_its_advice_is_followed(operator: Operator, nas: ImageHost) -> None:
    for package in acl_packages().glob("*.deb"):
        run("dpkg-deb", "-x", package, nas.host.root / "srv/acl")
    nas.host.output("mkdir -m 700 /mnt/private; mount --mkdir -t tmpfs -o size=1m data /mnt/private/data")

    def gaps() -> dict[str, Any]:
        return {row["subject"]: row for row in operator.ask("unwatched", nas.name)}

    gap = wait_until(lambda: gaps().get("/mnt/private/data"), "the gap", WAIT_S, 2)
    assert not gap["lost"]
    assert set(gaps()) <= {gap["subject"], "root", "private folders", "packages", "podman"} - {nas.engine}
    nas.host.output("PATH=/srv/acl/bin:/srv/acl/usr/bin " + gap["reason"].split("`")[1])
    wait_until(lambda: gap["subject"] in operator.qd("disks", nas.name).stdout, "the disk", WAIT_S, 2)
    assert gap["subject"] not in gaps()
    nas.host.output("umount /mnt/private/data")


def test_second_container_is_refused(nas: ImageHost) -> None:
    assert "already has an agent" in error_of(nas, OPTIONS)
    assert "another container is using it" in error_of(nas, OPTIONS.replace("spare", "quarterdeck_data"))


@pytest.mark.parametrize(("verb", "advice"), [("deploy", "newer image"), ("undeploy", "qd forget")])
def test_deploy_explains_the_container(operator: Operator, nas: ImageHost, verb: str, advice: str) -> None:
    done = operator.qd(verb, f"root@{nas.host.addr}", "--mesh", "lab")
    assert done.returncode != 0
    assert advice in done.stdout + done.stderr
    assert not (nas.host.root / "opt/quarterdeck").exists()


def test_identity_survives_update_kill_newer_image_and_reboot(operator: Operator, nas: ImageHost) -> None:
    before = node(operator, nas)
    update(operator, nas)

    nas.host.output(f"kill -KILL {nas.pid()}")
    assert node(operator, nas)["id"] == before["id"]

    change = "for file in /opt/quarterdeck/lib/*/site-packages/agent/cli.py; do echo >>$file; done"
    nas.host.write("srv/newer/Dockerfile", f"FROM localhost/quarterdeck\nRUN {change}\n")
    nas.output("build --network host -t localhost/quarterdeck /srv/newer")
    nas.start()
    assert node(operator, nas)["build"] != before["build"]

    nas.host.shut_down()
    nas.host.begin()
    nas.host.wait()
    assert node(operator, nas)["id"] == before["id"]
    assert [row for row in operator.ask("unwatched", nas.name) if row["lost"]] == []
    assert "quarterdeck" not in [row["subject"] for row in operator.ask("alerts")]


def test_image_of_the_latest_release_is_replaced_by_todays(operator: Operator, nas: ImageHost) -> None:
    before = node(operator, nas)

    nas.build(LATEST_RELEASE)
    nas.start()
    assert node(operator, nas)["level"] < before["level"]

    nas.build()
    nas.start()
    after = node(operator, nas)
    assert (after["id"], after["level"]) == (before["id"], before["level"])


def test_new_invitation_keeps_the_identity_of_a_member(operator: Operator, nas: ImageHost) -> None:
    before = node(operator, nas)
    nas.output("stop quarterdeck")
    operator.output("qd rotate-key --retire 1s --yes")
    nas.start(invite(operator))
    assert node(operator, nas)["id"] == before["id"]
    assert "joined mesh lab" in nas.log()


def test_host_with_only_busybox_is_monitored_and_notifies(
    operator: Operator, nas: ImageHost, receivers: Receivers
) -> None:
    nas.remove()
    operator.output(f"qd forget {nas.name} --yes")
    run("install", "-Dt", nas.host.root / "srv/tiny/bin", registry_programs() / "bin/busybox")
    Receivers(operator.machine, [nas.host]).install_certificate()
    nas.host.output(f"echo {operator.machine.addr} smtp.example.org >>/etc/hosts\n{BUSYBOX_ROOT}")

    start_laptop(operator, "--workstation")  # leaves the sending to the container
    nas.start(invite(operator), root="/srv/tiny")
    assert node(operator, nas)["os"] == "Tiny"
    assert [(row["mount"], row["state"]) for row in operator.ask("disks", nas.name)] == [("/", "ok")]
    update(operator, nas)

    # Only the BusyBox root knows this name and trusts its certificate.
    operator.output(f"qd contacts add {nas.engine} ntfys://smtp.example.org/{nas.engine}")
    nas.output("run -d --name broken --restart always --network none localhost/base sh -c 'exit 3'")
    wait_until(lambda: "broken" in str(receivers.on_phone(nas.engine)), nas.log, 300, 2)
    nas.output("rm -f broken")
    nas.remove()
    start_laptop(operator)
    operator.output(f"qd forget {nas.name} --yes")


def test_nas_and_laptop_alone_start_a_mesh(operator: Operator, nas: ImageHost) -> None:
    if nas.engine != "docker":
        pytest.skip("the manual shows these steps for Compose")
    nas.write_compose_file()
    init, up, invite_command = example("docker compose run", GUIDE).splitlines()
    first_key = re.findall(r"SHA256:\S+", nas.host.output(init))[0]
    nas.host.output(up)
    token = wait_until(lambda: nas.host.ssh(invite_command).stdout.strip(), nas.log, WAIT_S, 2)

    new_laptop = "set -e; export QD_HOME=~/new; "
    joined = operator.output(f"{new_laptop} qd join {token}")
    (grant,) = re.findall("qd operators grant.*", joined)
    nas.output("exec quarterdeck " + grant.replace("--role operate", "--role admin"))
    steps = (
        example("qd operators --via", GUIDE).replace("nas", nas.host.addr).replace("FINGERPRINT", first_key)
    )
    operator.output(new_laptop + steps)
    assert nas.name in operator.output(f"{new_laptop} qd disks")
    assert nas.host.ssh(invite_command).returncode == 4
