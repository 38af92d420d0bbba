import subprocess
import sys
from ipaddress import ip_interface

from agent.system.network.interfaces import interface_networks
from tests.fleet.namespaces import need_namespaces


def test_loopback_has_its_address_and_prefix_length() -> None:
    assert ("lo", ip_interface("127.0.0.1/8")) in interface_networks()


def test_interface_with_a_latin1_name_has_its_own_addresses() -> None:
    need_namespaces()
    script = (
        b"PATH=$PATH:/usr/sbin:/sbin; ip link add n\xe9 type veth peer name other && "
        b"ip address add 10.9.0.1 peer 10.9.0.2 dev n\xe9 && ip address add fd00::5/64 dev n\xe9 nodad && "
        b'exec "$0" -c "from agent.host.changes.host_parts import addresses; print(addresses())"'
    )
    done = subprocess.run(["unshare", "--net", "sh", "-c", script, sys.executable], capture_output=True)
    assert done.stdout.decode().strip() == str({"10.9.0.1": "n\\xe9", "fd00::5": "n\\xe9"}), done.stderr
