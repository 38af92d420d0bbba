"""Tests which ports of a host belong to which service."""

import os
import socket
import struct
from pathlib import Path
from typing import Any

from agent.host.services.containers.container_inspection import Container
from agent.host.services.listeners import SYSTEMD, Listener, find_listeners, select_checkable
from agent.host.services.listening_ports import ListeningPorts
from agent.host.services.process_owners import ProcessOwners
from agent.host.services.process_table import Process, ProcessScan

FIRST = 5_000_000
"""Above every real process id."""


def test_ports_of_units_and_containers_are_found_and_those_of_logins_and_agents_are_not(
    tmp_path: Path,
) -> None:
    table = [  # process id, program, unit, session, network namespace, address, port
        (1, b"systemd", None, 0, 1, "0.0.0.0", 9090),
        (FIRST, b"sshd", "ssh.service", 0, 1, "0.0.0.0", 22),
        (FIRST + 1, b"sshd", "ssh.service", 7, 1, "127.0.0.1", 6010),
        (FIRST + 2, b"caf\xe9", "cafe.service", 0, 1, "10.0.0.5", 80),
        (FIRST + 3, b"rpc.statd", "rpc-statd.service", 0, 1, "0.0.0.0", 40000),
        (FIRST + 4, b"docker-proxy", "docker.service", 0, 1, "0.0.0.0", 15000),
        (FIRST + 5, b"postgres", None, 0, 2, "0.0.0.0", 5000),
        (FIRST + 6, b"python3", None, 7, 1, "0.0.0.0", 8000),
        (os.getpid(), b"python3", "agent.service", 0, 1, "0.0.0.0", 7420),
    ]
    processes = {}
    for pid, program, unit, session, namespace, _, port in table:
        folder = tmp_path / str(pid)
        for part in ("fd", "ns", "net"):
            (folder / part).mkdir(parents=True)
        (folder / "fd/3").symlink_to(f"socket:[{port}]")
        (folder / "ns/net").symlink_to(f"net:[{namespace}]")
        lines = [
            f"0: {struct.unpack('=I', socket.inet_aton(row[5]))[0]:08X}:{row[6]:04X} 0:0 0A 0:0 0:0 0 0 0 {row[6]}"
            for row in table
            if row[4] == namespace
        ]
        (folder / "net/tcp").write_text("\n".join(["titles", *lines]))
        (folder / "comm").write_bytes(program)
        (folder / "sessionid").write_text(str(session))
        processes[pid] = Process(pid, 1, pid, pid, 0.0, 0, 0, 0, unit, None)
    bindings = {
        "5000/tcp": [{"HostIp": "", "HostPort": "15000"}, {"HostIp": "nonsense", "HostPort": "1"}],
        "53/udp": [{"HostIp": "", "HostPort": "53"}],
        "81/tcp": None,
    }
    details = {
        "State": {"Pid": FIRST + 5},
        "Config": {"Image": "registry.example.org:5000/shop/store:16"},
        "NetworkSettings": {"Ports": bindings},
    }
    engine: Any = None
    owners = ProcessOwners(ProcessScan(0.0, processes, {}), {}, ())
    containers = [Container(engine, "ab", "db", details)]
    every = find_listeners(ListeningPorts(tmp_path, ("tcp", "udp")), processes, owners, containers)
    assert [(each.protocol, each.port, each.service) for each in every] == [
        ("tcp", 22, "ssh.service"),
        ("udp", 53, "db"),
        ("tcp", 80, "cafe.service"),
        ("tcp", 6010, ""),
        ("tcp", 7420, "agent.service"),
        ("tcp", 8000, ""),
        ("tcp", 9090, SYSTEMD),
        ("tcp", 15000, "db"),
        ("tcp", 40000, "rpc-statd.service"),
    ]

    tcp = find_listeners(ListeningPorts(tmp_path), processes, owners, containers)
    found, others, high = select_checkable(tcp, 32768)
    assert all(each.pid in processes for each in found)
    assert [each._replace(pid=None) for each in found] == [
        Listener("ssh.service", 22, ("0.0.0.0",), frozenset({"sshd"})),
        Listener("cafe.service", 80, ("10.0.0.5",), frozenset({"caf\ufffd"})),
        Listener(SYSTEMD, 9090, ("0.0.0.0",), frozenset({"systemd"})),
        Listener("db", 15000, ("0.0.0.0",), frozenset({"store", "postgres"}), 5000),
    ]
    assert (others, high) == ([6010, 8000], ["40000 of rpc-statd.service"])
