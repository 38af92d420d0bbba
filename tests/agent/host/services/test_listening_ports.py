"""Tests on which ports the processes of a service listen."""

import os
import socket
from pathlib import Path

import pytest

from agent.host.services.listening_ports import ListeningPorts
from tests.needs import needs


def test_random_port_of_a_real_socket_is_open_but_not_the_services_own() -> None:
    with socket.create_server(("127.0.0.1", 0)) as server:
        port = server.getsockname()[1]
        ports = ListeningPorts().of_service(os.getpid(), [os.getpid()])
    assert port in ports.open and port not in ports.own


def test_ports_of_logins_and_of_proxies_for_containers_are_not_the_services_own(tmp_path: Path) -> None:
    processes = {
        1: ("sshd", "4294967295", 22),
        2: ("sshd", "7", 6010),
        3: ("docker-proxy", "4294967295", 8080),
    }
    lines = [
        f"0: 00000000:{port:04X} 00000000:0000 0A 0:0 0:0 0 0 0 {port}" for _, _, port in processes.values()
    ]
    for pid, (name, session, port) in processes.items():
        folder = tmp_path / str(pid)
        for part in ("fd", "ns", "net"):
            (folder / part).mkdir(parents=True)
        (folder / "fd/3").symlink_to(f"socket:[{port}]")
        (folder / "ns/net").symlink_to("net:[1]")
        (folder / "net/tcp").write_text("\n".join(["titles", *lines]))
        (folder / "comm").write_text(f"{name}\n")
        (folder / "sessionid").write_text(session)
    assert ListeningPorts(tmp_path).of_service(1, [*processes, 4]) == ({22}, {22, 6010, 8080}, {"0.0.0.0:22"})


@needs("ss")
@pytest.mark.skipif(not socket.has_dualstack_ipv6(), reason="needs IPv6")
@pytest.mark.parametrize(("is_dual_stack", "addresses"), [(True, ["0.0.0.0", "[::]"]), (False, ["[::]"])])
def test_dual_stack_socket_counts_for_both_families(is_dual_stack: bool, addresses: list[str]) -> None:
    listening = ListeningPorts()
    listening.first_ephemeral_port = 2**16
    with socket.create_server(("::", 0), family=socket.AF_INET6, dualstack_ipv6=is_dual_stack) as server:
        suffix = f":{server.getsockname()[1]}"
        wildcards = listening.of_service(os.getpid(), [os.getpid()]).wildcards
    assert sorted(each.removesuffix(suffix) for each in wildcards if each.endswith(suffix)) == addresses
