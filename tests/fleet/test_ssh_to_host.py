"""Tests of `qd ssh`: it reaches a host's own sshd through the mesh, even without a route, and only for operators who
may."""

import signal
import subprocess
from pathlib import Path

import pytest

from tests.fleet.harness import BIN, Fleet
from tests.fleet.namespaces import lan
from tests.fleet.sshd import Sshd
from tests.free_port import free_port
from tests.needs import need

pytestmark = pytest.mark.fleet


def refused_connections(fleet: Fleet) -> list[tuple[str, str, str]]:
    """Returns (target, operator, reason) of every refused connection in the audit."""
    rows = fleet.qd_json("audit")
    return [
        (row["target"], row["operator"], row["reason"])
        for row in rows
        if (row["op"], row["result"]) == ("connect", "refused")
    ]


def test_host_without_a_route_is_reached_by_ssh_through_the_gateway(tmp_path: Path) -> None:
    with lan(tmp_path) as net:
        here, there = net.segments[0], net.segment()
        one, middle, far = net.host(here), net.host(here, there), net.host(there)
        with Sshd(tmp_path / "sshd", inside=far.inside) as sshd:
            middle.agent("b", "--suspicion-ms", "120000", kind="gateway").start().wait("node.ready")
            a = one.agent("a", "--suspicion-ms", "120000", join=middle).start()
            far.agent("c", "--suspicion-ms", "120000", "--ssh-port", str(sshd.port), join=middle).start()
            a.wait("node.joined", node="c")
            assert not one.reaches(far.address, far.port)
            key = ("--ssh-option", f"IdentityFile={sshd.key}")
            done = one.qd("ssh", *key, "c", "cat", "/proc/net/fib_trie;", "exit", "7")
            assert done.returncode == 7, done.stderr
            assert far.address in done.stdout and one.address not in done.stdout

            proxy = f"ProxyCommand={' '.join(one.inside)} {BIN / 'qd'} connect --home {one.fleet.home} %h"
            known = tmp_path / "known"
            known.write_text(f"c {sshd.host_key}\n")
            settings = (proxy, f"IdentityFile={sshd.key}", f"UserKnownHostsFile={known}", "BatchMode=yes")
            words = [word for option in settings for word in ("-o", option)]
            copied = subprocess.run(
                ["ssh", "-F", "none", *words, "c", "cat"],
                input=bytes(range(256)) * 4096,
                capture_output=True,
                env=one.fleet.env,
                timeout=60,
            )
            assert copied.stdout == bytes(range(256)) * 4096, copied.stderr

            pipe = subprocess.PIPE
            words = [*one.inside, str(BIN / "qd"), "connect", "--home", str(one.fleet.home), "c"]
            with subprocess.Popen(
                words, stdin=pipe, stdout=pipe, stderr=pipe, env=one.fleet.env
            ) as connected:
                assert (
                    connected.stdout and connected.stderr and connected.stdout.readline().startswith(b"SSH-")
                )
                far.fleet.agents["c"].signal(signal.SIGKILL)
                assert (
                    b"c: the connection was lost because a relaying agent stopped" in connected.stderr.read()
                )


def test_forbidden_connection_is_refused_and_audited(fleet: Fleet) -> None:
    port = free_port()
    a, _ = fleet.boot("a", "b", flags=("--ssh-port", str(port)))
    done = fleet.qd("connect", "b", "--via", "a")
    assert done.returncode == 1 and f"no sshd at 127.0.0.1:{port}" in done.stderr
    key = fleet.home / "viewer"
    need("ssh-keygen")
    subprocess.run(["ssh-keygen", "-q", "-t", "ed25519", "-N", "", "-C", "viewer", "-f", key], check=True)
    granted = fleet.qd("operators", "grant", f"{key}.pub", "--role", "observe")
    assert granted.returncode == 0, granted.stderr
    viewer = ("--via", fleet.addr(a), "--operator-key", str(key))
    for command in ("connect", "ssh"):
        done = fleet.qd(command, *viewer, "b")
        assert done.returncode == 4 and "role" in done.stderr, done.stderr
    found = refused_connections(fleet)
    assert [(target, by) for target, by, _ in found] == [("b", "a"), ("b", "viewer"), ("b", "viewer")]
    assert "no_sshd" in found[0][2] and "role" in found[1][2]
