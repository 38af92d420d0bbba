"""Rebuilds a mesh from a backup of the configuration folder, as docs/guides/disaster-recovery.md describes."""

import pytest

from tests.hosts.operator_machine import Operator
from tests.waiting import wait_until

pytestmark = [pytest.mark.soak, pytest.mark.timeout(1200)]

SPEC = """\
# Survives the loss of every machine.
[[daemon]]
name = "till"
command = ["sleep", "3600"]
secrets = { PIN = "pin" }
"""


def test_mesh_is_rebuilt_from_the_backup(operator: Operator) -> None:
    (host,) = operator.network.up("web-1")
    operator.make_mesh("web-1")
    operator.output("echo 42 | qd secrets set pin")
    operator.output("qd contacts add phone json://127.0.0.1:9/ --no-test")
    operator.apply(SPEC)
    operator.output("qd checks add sshd tcp://127.0.0.1:22 --on node=web-1 --every 5s")
    operator.output("ssh-keygen -q -t ed25519 -N '' -C lost -f lost")
    operator.output("qd operators grant lost.pub --role admin && qd operators revoke lost --stolen --yes")
    spec = operator.output("qd apply --show")
    operator.output("cp -a .config/quarterdeck backup")

    host.reinstall()
    host.begin()
    host.wait()
    operator.output("rm -r .config/quarterdeck .local/state/quarterdeck .ssh/known_hosts fleet.toml")

    operator.output("cp -a backup .config/quarterdeck")
    operator.output("qd deploy root@web-1 --mesh lab")
    earlier_key = operator.output("cat backup/meshes/lab/mesh.key")
    assert host.output("cat /var/lib/quarterdeck/config/meshes/lab/mesh.key") != earlier_key
    assert operator.ask("contacts") == []
    assert operator.ask("secrets") == []
    operator.output("echo 42 | qd secrets set pin")
    operator.output("qd apply ~/.config/quarterdeck/specs/lab.toml --mesh lab")

    def states() -> dict[str, str]:
        return {row["name"]: row["state"] for row in (*operator.ask("checks"), *operator.ask("daemons"))}

    assert operator.output("qd apply --show") == spec
    wait_until(lambda: states() == {"sshd": "up", "till": "running"}, "the spec is in effect", 120)
