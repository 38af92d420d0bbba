"""Tests of two meshes on simulated hosts: clocks an hour apart, an unplugged cable, and a host that only a gateway
reaches. Each runs with the gossip pool, and as a soak test also with a NATS server on its own host."""

import contextlib
import json
import signal
import subprocess
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from tests.fleet.harness import BIN, Agent
from tests.fleet.namespaces import Host, Lan, Segment, lan
from tests.nats_server import NatsServer
from tests.needs import need, wrong_clock
from tests.waiting import wait_until

pytestmark = pytest.mark.fleet

NO_TIMER = ("--suspicion-ms", "120000")


@pytest.fixture(params=["pool", pytest.param("nats", marks=pytest.mark.soak)])
def kind(request: pytest.FixtureRequest) -> str:
    """Returns the kind of backbone."""
    return str(request.param)


def first_host(net: Lan, *segments: Segment) -> Host:
    """Creates the first host, with the meshes alpha and beta. Later hosts get a copy of its config."""
    host = net.host(*segments)
    host.fleet.init("beta")
    return host


@contextlib.contextmanager
def backbone_flags(kind: str, net: Lan, one: Host, *segments: Segment) -> Iterator[tuple[str, ...]]:
    """Returns the flags by which agents find the backbone: host `one` for the pool, or a NATS server on a new host
    that has an interface in each of these segments."""
    if kind == "pool":
        yield ("--backbone", one.seed)
        return
    hub = net.host(*segments)
    with NatsServer(net.base, inside=hub.inside, host="0.0.0.0") as server:
        urls = ",".join(f"{segment.address(hub.number)}:{server.port}" for segment in hub.segments)
        yield ("--backbone", f"nats://{urls}")


asked = Host.asked


def rows(host: Host, via: Agent) -> dict[str, dict[str, Any]]:
    return {row["name"]: row for row in asked(host, "nodes", "--via", via.name)}


def mesh_row(host: Host, via: Agent, name: str) -> dict[str, Any]:
    return next((row for row in asked(host, "meshes", "--via", via.name) if row["mesh"] == name), {})


def mesh_is_live(host: Host, via: Agent, name: str, nodes: int) -> bool:
    """Returns true if the view shows the mesh as not expired, with this many nodes alive."""
    row = mesh_row(host, via, name)
    alive = [r for r in rows(host, via).values() if r["mesh"] == name and r["state"] == "alive"]
    return bool(row) and not row["expired"] and len(alive) == nodes


def test_clocks_an_hour_apart_change_nothing_between_meshes(tmp_path: Path, kind: str) -> None:
    ahead, began = wrong_clock("+1h"), time.monotonic()
    with lan(tmp_path) as net, contextlib.ExitStack() as stack:
        one, two = first_host(net), net.host(**ahead)
        flags = stack.enter_context(backbone_flags(kind, net, one))
        a = one.agent("a", *NO_TIMER, *flags, kind="gateway").start()
        a.wait("node.ready")
        b = two.agent("b", *NO_TIMER, *flags, "--back-within", "5s", kind="gateway", mesh="beta").start()
        c = two.agent("c", *NO_TIMER, mesh="beta")
        c.argv[c.argv.index("--port") + 1] = "7421"
        c.argv += ["--join", two.seed]
        c.start()
        wait_until(
            lambda: mesh_is_live(one, a, "beta", 2) and mesh_is_live(two, b, "alpha", 1), "both see both"
        )
        for host, via, other in ((one, a, "beta"), (two, b, "alpha")):
            row = mesh_row(host, via, other)
            assert row["backbone"] == kind
            assert row["age_ms"] < 8_000 and 0 < row["expires_in_ms"] <= 8_000
            assert max(r["since_ms"] for r in rows(host, via).values()) < (time.monotonic() - began) * 1000
        (answer,) = asked(one, "drain", "c", "--via", "a")
        assert answer["result"] in ("done", "accepted") and answer["route"] == "direct", answer
        assert 3_590_000 < answer["skew_ms"] < 3_610_000
        (answer,) = asked(two, "drain", "a", "--via", "b")
        assert answer["result"] in ("done", "accepted"), answer
        assert -3_610_000 < answer["skew_ms"] < -3_590_000
        b.signal(signal.SIGTERM)
        if kind == "pool":  # c has no backbone setting, but remembers the address of the mesh that it watches
            wait_until(lambda: mesh_row(one, a, "beta")["publisher"]["name"] == "c", "c publishes beta")
            c.signal(signal.SIGKILL)
        wait_until(lambda: mesh_row(one, a, "beta")["expired"], "beta, which nobody publishes now, expires")


def cut_meshes_apart(net: Lan, cut_s: float, kind: str) -> None:
    """Unplugs the cable between two meshes until each is expired in the other's view, and for at least `cut_s`.
    Meanwhile the publisher of the second mesh is killed."""
    one, two = first_host(net), net.host()
    with backbone_flags(kind, net, one) as flags:
        _cut_hosts_apart(one, two, cut_s, flags, kind)


def _cut_hosts_apart(one: Host, two: Host, cut_s: float, flags: tuple[str, ...], kind: str) -> None:
    a = one.agent("a", *NO_TIMER, *flags, kind="gateway").start()
    a.wait("node.ready")
    b = two.agent("b", *NO_TIMER, *flags, kind="gateway", mesh="beta").start()
    d = two.agent("d", *NO_TIMER, *flags, kind="gateway", mesh="beta")
    d.argv[d.argv.index("--port") + 1] = "7421"
    d.argv += ["--join", two.seed]
    d.start()
    wait_until(lambda: mesh_is_live(one, a, "beta", 2) and mesh_is_live(two, b, "alpha", 1), "both see both")
    assert {mesh_row(one, a, "beta")["backbone"], mesh_row(two, d, "alpha")["backbone"]} == {kind}
    holder = mesh_row(two, b, "beta")["publisher"]["name"]
    gone, stays = (b, d) if holder == "b" else (d, b)
    began = time.monotonic()
    two.cut()
    gone.signal(signal.SIGKILL)
    stays.wait("lease.changed", mesh="beta", to=stays.name)
    a.wait("mesh.expired", mesh="beta")
    stays.wait("mesh.expired", mesh="alpha")
    assert rows(one, a)["b"]["state"] is None and rows(two, stays)["a"]["state"] is None
    wait_until(lambda: time.monotonic() - began > cut_s, "the cut lasts", cut_s + 60)
    assert a.running and stays.running
    two.mend()
    wait_until(
        lambda: mesh_is_live(one, a, "beta", 1) and mesh_is_live(two, stays, "alpha", 1),
        "both see both again",
    )
    assert mesh_row(one, a, "beta")["publisher"]["name"] == stays.name
    wait_until(lambda: mesh_row(two, stays, "alpha")["backbone"] == kind, f"{stays.name} is back on {kind}")


def test_meshes_that_were_cut_apart_agree_again_soon_after(tmp_path: Path, kind: str) -> None:
    with lan(tmp_path) as net:
        cut_meshes_apart(net, 0.0, kind)


@pytest.mark.soak
def test_meshes_cut_apart_for_two_minutes_agree_again_soon_after(tmp_path: Path, kind: str) -> None:
    with lan(tmp_path) as net:
        cut_meshes_apart(net, 120.0, kind)


@pytest.mark.soak
def test_publisher_whose_streams_get_lost_is_followed_by_a_relay_before_its_mesh_expires(
    tmp_path: Path,
) -> None:
    need("ip", "nft", root=True)
    with lan(tmp_path) as net:
        one, two, three = first_host(net), net.host(), net.host()
        flags = ("--backbone", one.seed)
        a = one.agent("a", *NO_TIMER, kind="gateway").start()
        a.wait("node.ready")
        b = two.agent("b", *NO_TIMER, *flags, kind="gateway", mesh="beta").start()
        b.wait("lease.changed", mesh="beta", to="b")
        d = three.agent("d", *NO_TIMER, *flags, kind="gateway", mesh="beta", join=two).start()
        d.wait("node.joined", node="b")
        wait_until(lambda: mesh_row(one, a, "beta").get("route") == "direct", "a follows b")
        two.swallow(one.address)
        wait_until(lambda: mesh_row(one, a, "beta")["route"] == "relay", "a follows b through d")
        assert mesh_is_live(one, a, "beta", 2) and not a.of("mesh.expired")


def test_node_of_another_mesh_without_a_route_is_reached_through_its_gateway(
    tmp_path: Path, kind: str
) -> None:
    with lan(tmp_path) as net, contextlib.ExitStack() as stack:
        here, there = net.segments[0], net.segment()
        one = first_host(net, here)
        middle, far = net.host(here, there), net.host(there)
        flags = stack.enter_context(backbone_flags(kind, net, one, here, there))
        a = one.agent("a", *NO_TIMER, *flags, kind="gateway").start()
        a.wait("node.ready")
        g = middle.agent("g", *NO_TIMER, *flags, kind="gateway", mesh="beta").start()
        g.wait("node.ready")
        c = far.agent("c", *NO_TIMER, join=middle, mesh="beta").start()
        wait_until(lambda: mesh_is_live(one, a, "beta", 2), "a sees beta")
        assert not one.reaches(far.address, far.port)
        reported = [
            json.loads(line) for line in one.qd("logs", "c", "--via", "a", "--json").stdout.splitlines()
        ]
        assert ("node.ready", "c") in {(e["kind"], e["node"]) for e in reported}
        argv = [*one.inside, str(BIN / "qd"), "logs", "--home", str(one.fleet.home), "c"]
        argv += ["--via", "a", "--follow", "--limit", "1"]
        with subprocess.Popen(
            argv, stdout=subprocess.PIPE, stderr=subprocess.DEVNULL, text=True, env=one.fleet.env
        ) as following:
            try:
                assert following.stdout is not None and following.stdout.readline(), "nothing is followed"
                (answer,) = asked(one, "drain", "c", "--via", "a")
                assert (answer["result"], answer["route"]) == ("done", "relay"), answer
                (again,) = asked(one, "resume", "c", "--via", "a")
                assert (again["result"], again["route"]) == ("done", "relay"), again
                while "alive" not in (line := following.stdout.readline()):
                    assert line, "the stream has ended"
            finally:
                following.terminate()
        (answer,) = asked(one, "kill", "c", "--via", "a")
        assert (answer["result"], answer["route"]) == ("done", "relay"), answer
        assert c.wait_exit() == 0
        assert a.wait("node.evicted", node="c")["source"] == "left"
