"""An agent for 64-bit ARM, emulated by qemu-user, in a mesh with x86 hosts.

On the host `pi`, Python and `uname` are ARM programs, so `qd deploy` builds and installs the real ARM bundle. Shell
scripts start the emulator, because registering it with binfmt_misc would change the machine that runs the tests.
"""

import shutil

import pytest

from tests.hosts.downloads import PYTHON, arm_programs, dependency_wheels, run
from tests.hosts.nspawn_hosts import NspawnHost
from tests.hosts.operator_machine import Operator
from tests.hosts.receivers import Receivers
from tests.waiting import eventually, wait_until
from tui.deploy.bundle.platform import Platform
from tui.deploy.installer.host_facts import AGENT_PYTHON

pytestmark = [pytest.mark.soak, pytest.mark.timeout(1800)]

DEBIAN_12_ON_ARM = Platform(AGENT_PYTHON, "aarch64", ("glibc", 2, 36))
ELF_MACHINE = slice(18, 20)
AARCH64 = (183).to_bytes(2, "little")
X86_HOSTS = ("web-1", "web-2")
# With `-0`, Python takes the script for its own executable, and so starts its child processes in the emulator too.
LAUNCHER = '#!/bin/sh\nexec /usr/bin/qemu-aarch64-static -0 "$0" {program} "$@"\n'
CHECKS = """
[[check]]
name = "site"
url = "http://web-1/"
every = "10s"
on = "node=pi"

[[check]]
name = "processor"
command = ["uname", "-m"]
on = "node=pi"
"""


def make_arm_host(host: NspawnHost) -> None:
    """Installs ARM builds of Python and `uname`. Debian's libraries of two architectures coexist."""
    programs = arm_programs()
    libraries = ("lib/ld-linux-aarch64.so.1", "lib/aarch64-linux-gnu", "usr/lib/aarch64-linux-gnu")
    for path in libraries:
        run("cp", "-a", programs / path, host.root / "usr/lib")
    shutil.copy(programs / "usr/bin/qemu-aarch64-static", host.root / "usr/bin")
    shutil.copy(programs / "bin/uname", host.root / "usr/libexec")
    host.write("usr/bin/uname", LAUNCHER.format(program="/usr/libexec/uname"))
    run("cp", "-a", programs / "python", host.root / "opt")
    python = f"opt/python/bin/python{PYTHON}"
    (host.root / python).rename(host.root / "opt/python/bin/arm")
    host.write(python, LAUNCHER.format(program="/opt/python/bin/arm"))
    (host.root / python).chmod(0o755)
    (host.root / f"usr/bin/python{PYTHON}").symlink_to(f"/{python}")


@pytest.fixture(scope="module")
def pi(operator: Operator) -> NspawnHost:
    """Returns the ARM host, after it has joined two x86 hosts."""
    *_, host = operator.network.up(*X86_HOSTS, "pi")
    make_arm_host(host)
    wheels = dependency_wheels(*DEBIAN_12_ON_ARM.platforms)
    shutil.copytree(wheels, operator.machine.root / "srv/wheels", dirs_exist_ok=True)
    operator.make_mesh(*X86_HOSTS)
    operator.output("qd deploy root@pi --python system")
    return host


def test_arm_bundle_joins_x86_hosts(operator, pi):
    wait_until(lambda: operator.sees(*X86_HOSTS, "pi"), "all hosts are online", 120)
    libraries = list((pi.root / "opt/quarterdeck").rglob("*.so"))
    assert {library.read_bytes()[ELF_MACHINE] for library in libraries} == {AARCH64}
    assert "qemu-aarch64" in pi.output("readlink /proc/$(systemctl show -P MainPID quarterdeck)/exe")
    assert "aarch64" in operator.output("qd run pi -- uname -m")


def test_arm_agent_reads_units_disks_and_logs(operator, pi):
    def lists_units_and_disks():
        assert "nginx.service" in operator.output("qd services pi --all 2>&1")
        assert operator.ask("disks", "pi")

    eventually(lists_units_and_disks, 120)
    assert "Started" in operator.output("qd logs pi/nginx")


def test_arm_agent_runs_checks(operator, pi):
    operator.apply(CHECKS)
    wait_until(lambda: [row["state"] for row in operator.ask("checks")] == ["up"] * 2, "both are up", 180)
    assert "aarch64" in operator.output("qd check processor")


def test_arm_agent_sends_a_notification_over_tls(operator, pi):
    receivers = Receivers(operator.machine, operator.network.machines).install()
    receivers.install_certificate()
    operator.output("qd contacts add phone ntfys://ntfy.sh/arm")
    wait_until(lambda: "phone" in pi.ssh("qd contacts").stdout, "the ARM agent has the contact", 120)
    # Without the other agents, only the ARM agent can send the notification.
    operator.deploy(*(f"root@{name}" for name in X86_HOSTS), verb="undeploy")

    operator.network["web-1"].output("systemctl stop nginx")

    def notifications():
        return [each for each in receivers.on_phone("arm") if "site" in each["title"]]

    (notification,) = wait_until(notifications, "the failed check is notified", 300)
    assert "refused" in notification["message"].lower()
