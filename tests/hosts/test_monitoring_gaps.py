"""Converts a real host to read-only, and follows the manual's grants for its monitoring gaps.

Each test continues with the host of the one before, so their order matters.
"""

import shutil

import pytest

from tests.hosts.downloads import ROOT, acl_packages, drill_programs, run
from tests.hosts.engines import FILES, IMAGE
from tests.hosts.nspawn_hosts import USER, NspawnHost
from tests.hosts.operator_machine import Operator
from tests.manual import block_with
from tests.waiting import eventually

pytestmark = [pytest.mark.soak, pytest.mark.timeout(1800)]

WAIT_S = 120
DISK = "/srv/private/data"
SETUP = f"""set -e
dpkg -i /srv/*.deb; groupadd -r docker; systemctl daemon-reload; loginctl enable-linger {USER}
mkdir -p {DISK} /etc/keys; touch /etc/keys/old; chmod 700 /srv/private /etc/keys
echo 'tmpfs {DISK} tmpfs size=4m' >>/etc/fstab; mount {DISK}
"""
OVERRIDE = "etc/systemd/system/quarterdeck.service.d/override.conf"
RESTART = "systemctl daemon-reload; systemctl restart quarterdeck"
PERMANENT = {"root", f"systemd of {USER}"}


@pytest.fixture(scope="module")
def host(operator: Operator) -> NspawnHost:
    (host,) = operator.network.up("nas")
    run("cp", "-aT", drill_programs(), host.root)
    for package in acl_packages().glob("*.deb"):
        shutil.copy(package, host.root / "srv")
    for name, text in FILES.items():
        host.write(name, text)
    host.output(SETUP)
    for engine in ("docker", "podman"):
        start = f"{engine} run -d --name in-{engine} --network none box sh -c 'echo ready; sleep 9999'"
        host.output(f"set -e; systemctl start {engine}.socket\n{IMAGE.format(engine=engine)}{start}")
    operator.make_mesh("nas")
    operator.apply('[[check]]\nname = "laptop"\nurl = "ping://laptop"\nevery = "5s"\n')
    expect_state(operator, "checks", "laptop", "up")
    return host


def expect_state(operator: Operator, command: str, name: str, state: str) -> None:
    def check() -> None:
        states = {row.get("name") or row["mount"]: row["state"] for row in operator.ask(*command.split())}
        assert states.get(name) == state

    eventually(check, WAIT_S)


def expect_gaps(operator: Operator, notes: set[str], lost: tuple[str, ...] = ()) -> None:
    def check() -> None:
        # The age of the package lists depends on the template.
        gaps = {
            row["subject"]: row["lost"] for row in operator.ask("unwatched") if row["subject"] != "packages"
        }
        assert gaps == dict.fromkeys(notes, False) | dict.fromkeys(lost, True)

    eventually(check, WAIT_S)


def test_converted_host_loses_only_the_check_that_nobody_runs(operator: Operator, host: NspawnHost) -> None:
    output = operator.output("qd deploy root@nas --read-only --yes 2>&1")
    assert "1 docker container" in output
    assert f"disk {DISK}" in output
    assert "ping check laptop (run by no other host" in output
    gaps = {*PERMANENT, DISK, "docker", "podman", "ping", "private folders"}
    expect_gaps(operator, gaps, lost=("laptop",))
    host.output(RESTART)
    expect_gaps(operator, gaps, lost=("laptop",))


def test_grants_close_the_gaps(operator: Operator, host: NspawnHost) -> None:
    host.output("setfacl -m u:quarterdeck:x /srv/private; usermod -aG docker quarterdeck")
    host.output("find /etc -type d ! -perm -o=r -exec setfacl -m u:quarterdeck:rx {} +")
    host.output(f"sysctl net.ipv4.ping_group_range='0 2147483647'; {RESTART}")
    expect_gaps(operator, {*PERMANENT, "podman"})
    expect_state(operator, "checks", "laptop", "up")
    expect_state(operator, "services --all", "in-docker", "running")
    host.output(f"mount -o remount,ro {DISK}")
    expect_state(operator, "disks", DISK, "read_only")


def test_revoked_grants_are_lost_after_a_restart(operator: Operator, host: NspawnHost) -> None:
    host.output(f"setfacl -b /srv/private; gpasswd -d quarterdeck docker; {RESTART}")
    expect_gaps(operator, {*PERMANENT, "podman"}, lost=(DISK, "docker"))


@pytest.mark.parametrize("engine", ["docker", "podman"])
def test_proxy_shows_containers_but_refuses_control(
    operator: Operator, host: NspawnHost, engine: str
) -> None:
    shutil.copytree(ROOT / "examples", host.root / "root/examples", dirs_exist_ok=True)
    host.output(block_with("cp examples/engine-proxy.conf"))
    socket = f"/run/engine-proxy/{engine}.sock"
    host.write(OVERRIDE, f"[Service]\nEnvironment=DOCKER_HOST=unix://{socket}\n")
    host.output(RESTART)
    name = f"in-{engine}"
    expect_state(operator, "services --all", name, "running")
    assert "ready" in operator.output(f"qd logs nas/{name}")

    curl = f"runuser -u quarterdeck -- curl -s --unix-socket {socket} http://engine/containers/{name}"
    for request in ("stop -X POST", "export"):
        assert "403 Forbidden" in host.output(f"{curl}/{request}")
    host.output(f"kill -KILL $({engine} inspect -f '{{{{.State.Pid}}}}' {name})")
    expect_state(operator, "services --all", name, "failed")


def test_converting_back_leaves_no_gap_and_no_false_change(operator: Operator, host: NspawnHost) -> None:
    (host.root / OVERRIDE).unlink()
    operator.output("qd deploy root@nas --no-read-only --yes")
    expect_gaps(operator, set())
    host.output("touch /etc/keys/new")

    def check() -> None:
        changes = [
            row for row in operator.ask("changes") if row["kind"] == "disk" or "/keys/" in row["subject"]
        ]
        assert [row["subject"] for row in changes] == ["/etc/keys/new"]

    eventually(check, WAIT_S)
