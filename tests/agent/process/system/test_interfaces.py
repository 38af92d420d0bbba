from __future__ import annotations

import socket
import subprocess
import sys

import psutil

from agent.process.system.interfaces import interface_addresses
from tests.fleet.namespaces import need_namespaces


def test_loopback_has_the_addresses_that_psutil_finds() -> None:
    entries = (each for each in psutil.net_if_addrs()["lo"] if each.family != socket.AF_PACKET)
    found = [str(address) for name, address in interface_addresses() if name == "lo"]
    assert found and found == [each.address.partition("%")[0] for each in entries]


def test_interface_with_a_latin1_name_has_its_own_addresses() -> None:
    need_namespaces()
    script = (
        b"PATH=$PATH:/usr/sbin:/sbin; ip link add n\xe9 type veth peer name other && "
        b"ip address add 10.9.0.1 peer 10.9.0.2 dev n\xe9 && ip address add fd00::5/64 dev n\xe9 nodad && "
        b'exec "$0" -c "from agent.host.changes.host_parts import addresses; print(addresses())"'
    )
    done = subprocess.run(["unshare", "--net", "sh", "-c", script, sys.executable], capture_output=True)
    assert done.stdout.decode().strip() == str({"10.9.0.1": "n\\xe9", "fd00::5": "n\\xe9"}), done.stderr
